"""Give each existing user a token, with which that user can enter an e-mail address.

Each member runs the revision itself, so `uuid.uuid4()` or `datetime.now()` would give each member
other rows. The leader refuses these calls, and the cluster keeps its version. So the revision uses
`uuid4()` and `now` of the state machine.

- It reads the rows with ORDER BY, so that each member gives the same value to the same row.
- It uses these values only inside the loop. A new database has no time and no random values. It
  also has no users, so the loop does nothing there.
"""

import sqlalchemy as sa
from alembic import context, op

revision = "add_token"
down_revision = "add_email"


def upgrade() -> None:
    machine = context.config.attributes["machine"]
    op.add_column("users", sa.Column("token", sa.String))
    op.add_column("users", sa.Column("token_created", sa.String))
    db = op.get_bind()
    update = sa.text("UPDATE users SET token = :token, token_created = :now WHERE id = :id")
    for user_id in db.scalars(sa.text("SELECT id FROM users ORDER BY id")).all():
        values = {"token": str(machine.uuid4()), "now": machine.now.isoformat()}
        db.execute(update, {"id": user_id, **values})
