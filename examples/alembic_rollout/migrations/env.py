"""Runs the revisions on the connection that `migrate` of the state machine passes.

To generate a revision, run `alembic revision --autogenerate` on a database that you have exported
from a backup. For that command, this file also needs its usual part, with a URL and
`target_metadata`. Never run `alembic upgrade` on the file of a member, because only that member
would change.
"""

from alembic import context

context.configure(connection=context.config.attributes["connection"], render_as_batch=True)
with context.begin_transaction():
    context.run_migrations()
