"""Two releases of a program with SQLAlchemy. The second one adds a column with Alembic.

    python -m examples.alembic_rollout

The files, in the order of reading:

    release1.py    the model, and a state machine that uses the ORM and Core
    release2.py    the next model, which also works on the old tables, and `migrate`
    migrations/    the environment and the revisions of Alembic
    __main__.py    runs one node with each release
"""
