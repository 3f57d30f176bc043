"""Add a fault id to each dead letter, and create the audit log."""

import sqlalchemy as sa
from alembic import op

from celeriac.records.letter import fault_id

revision = "0003"
down_revision = "0002"

_AT_ONCE = 1000


def upgrade() -> None:
    op.add_column("letters", sa.Column("fault", sa.String(16)))
    letters = sa.table(
        "letters",
        *(sa.column(name) for name in ("id", "fault", "reason", "task", "exception", "message")),
    )
    connection = op.get_bind()
    columns = (letters.c.id, letters.c.reason, letters.c.task, letters.c.exception, letters.c.message)
    change = sa.update(letters).where(letters.c.id == sa.bindparam("of")).values(fault=sa.bindparam("named"))
    last = ""
    while True:
        page = sa.select(*columns).where(letters.c.id > last).order_by(letters.c.id).limit(_AT_ONCE)
        rows = connection.execute(page).all()
        if not rows:
            break
        connection.execute(change, [{"of": row[0], "named": fault_id(*row[1:])} for row in rows])
        last = rows[-1][0]
    op.create_index("letters_by_fault", "letters", ["state", "fault", "died_at"])
    op.create_table(
        "audit",
        sa.Column("id", sa.String(32), primary_key=True),
        sa.Column("at", sa.Float, nullable=False),
        sa.Column("who", sa.String(512), nullable=False),
        sa.Column("via", sa.String(16), nullable=False),
        sa.Column("verb", sa.String(64), nullable=False),
        sa.Column("about", sa.Text, nullable=False),
        sa.Column("outcome", sa.Text, nullable=False),
        sa.Column("failed", sa.Boolean, nullable=False),
    )
    op.create_index("audit_newest", "audit", ["at", "id"])


def downgrade() -> None:
    op.drop_table("audit")
    op.drop_index("letters_by_fault", "letters")
    op.drop_column("letters", "fault")
