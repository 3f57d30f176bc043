"""Create the outbox table."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = (("celeriac", "0002_runs"),)
    operations = (
        migrations.CreateModel(
            name="OutboxRow",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("written_at", models.FloatField()),
                ("task", models.TextField(null=True)),
                ("task_id", models.TextField(null=True)),
                ("trouble", models.TextField(null=True)),
                ("payload", models.BinaryField()),
            ],
            options={"db_table": "celeriac_outbox", "default_permissions": ()},
        ),
    )
