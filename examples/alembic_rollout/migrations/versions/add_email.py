"""Add the column `email`.

- A revision must not import the models. The models describe the newest tables, but an old revision
  runs on older ones.
- `batch_alter_table` deletes no dependent rows, because foreign keys are checked only after the
  last step.
- `batch_alter_table` drops the triggers of a table that it copies, as with plain SQLite. It also
  drops AUTOINCREMENT, unless you pass `table_kwargs={"sqlite_autoincrement": True}`.
"""

import sqlalchemy as sa
from alembic import op

revision = "add_email"
down_revision = None


def upgrade() -> None:
    with op.batch_alter_table("users") as batch:
        batch.add_column(sa.Column("email", sa.String))
        batch.create_unique_constraint("one_email", ["email"])
