"""Release 2 adds the column `email`, while the clients continue to write.

`migrate` runs only when the last member has the release. Until then, the new code runs on the old
tables. But the ORM names all columns of a model in each SELECT and INSERT. For example, alpha has a
model with a plain column `email`, while beta and gamma still have release 1. Each statement for
that model then fails on alpha with "no such column".

So `NextUser` declares the column in such a way that the ORM leaves it out of the SQL, unless the
code uses it. The column must have no `default`. Roll it out in this order:

1. Write the release. Its code reads and sets the column only if `self.cluster_version >= 2`.
2. Install it on one member at a time. After the last member, the cluster runs the migration.
3. Start the workers that need the column, or let them call `wait_for_version(2)` first.
4. In a later release, set `min_machine_version = 2`. That release can declare a plain column, and
   needs no tests of the version. Without the minimum, it could meet the old tables at a site that
   has skipped release 2, and in the restore of an old backup.

Three forms name all columns in spite of these settings: `select(table)` of Core, a subquery of the
whole model, and `Query.count()`, which builds such a subquery. Until step 4, list the wanted
columns in these statements. A recording of version 1 by `StateMachineSuite` finds such a statement
in `apply`, because the test runs the new code on the old tables.
"""

from datetime import datetime
from pathlib import Path

import sqlalchemy as sa
from alembic import command
from alembic.config import Config
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from examples.alembic_rollout.release1 import AddUser, Users

#: A new database runs all revisions, so ship them all in your package.
MIGRATIONS = Path(__file__).with_name("migrations")
#: The last revision of each version. "head" would be another revision in the next release.
REVISIONS = {2: "add_token"}


class NextBase(DeclarativeBase):
    pass


class NextUser(NextBase):
    __tablename__ = "users"
    __mapper_args__ = {"eager_defaults": False}  # noqa: RUF012 - `email` is not in RETURNING
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(unique=True)
    created: Mapped[datetime] = mapped_column(default=sa.func.now())
    email: Mapped[str | None] = mapped_column(
        deferred=True,  # not in SELECT
        server_default=sa.FetchedValue(),  # not in INSERT
    )


class Release2(Users):
    machine_version = 2

    def apply(self, entry: AddUser) -> int:
        with Session(self.engine) as session:
            session.add(user := NextUser(name=entry.name))
            if self.cluster_version >= 2:
                user.email = f"{entry.name}@example.org"
            session.commit()
            return user.id

    def migrate(self) -> None:
        config = Config()
        config.set_main_option("script_location", str(MIGRATIONS))
        config.attributes["machine"] = self  # for the time and the random values
        with self.engine.begin() as connection:
            config.attributes["connection"] = connection
            command.upgrade(config, REVISIONS[self.cluster_version])
