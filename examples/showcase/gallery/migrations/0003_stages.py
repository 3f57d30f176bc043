"""Track a picture from the time it is requested, with a timestamp for each stage."""

from typing import Any

import django.utils.timezone
from django.db import migrations, models


def order_as_rendered(apps: Any, _: Any) -> None:
    apps.get_model("gallery", "Picture").objects.update(
        ordered_at=models.F("rendered_at"), begun_at=models.F("rendered_at")
    )


class Migration(migrations.Migration):
    dependencies = (("gallery", "0002_first_rows"),)
    operations = (
        migrations.AddField("picture", "ordered_at", models.DateTimeField(default=django.utils.timezone.now)),
        migrations.AddField("picture", "begun_at", models.DateTimeField(blank=True, null=True)),
        migrations.AlterField("picture", "rendered_at", models.DateTimeField(blank=True, null=True)),
        migrations.AlterModelOptions("picture", {"ordering": ["-ordered_at", "-pk"]}),
        migrations.RunPython(order_as_rendered, migrations.RunPython.noop),
    )
