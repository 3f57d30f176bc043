"""Recording dead letters in records from before 0.1.0, as `dead list` does, leaves their schema unchanged."""

from contextlib import closing
from pathlib import Path

import pytest
from alembic import command
from alembic.config import Config
from sqlalchemy import text

from celeriac.records import DeadLetterStore, Letter, LetterFilter, database
from celeriac.stores.sql import open_engine


@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
def test_letters_are_recorded_without_a_migration(tmp_path, request, kind):
    url = f"sqlite:///{tmp_path}/records.db"
    if kind == "postgres":
        url = request.getfixturevalue("postgres_server").new_database()
    engine = open_engine(url, tmp_path, "application")  # Earlier releases used the default schema.
    with engine.begin() as connection:
        config = Config(attributes={"connection": connection})
        config.set_main_option("script_location", str(Path(database.__file__).parent / "migrations"))
        command.upgrade(config, "0002")

    def scalar(query):
        with engine.connect() as connection:
            return connection.scalar(text(query))

    letter = Letter(id="one", reason="failed", queue="q", died_at=1.0, body=b"[]", digest="d", task_id="t")
    with closing(DeadLetterStore(url)) as records:
        assert [records.insert_letters([letter]) for _ in range(2)] == [1, 0]
        assert records.ids(LetterFilter()) == ["one"]
        assert scalar("SELECT version_num FROM alembic_version") == "0002"

        records.discard("one")
        assert scalar("SELECT version_num FROM alembic_version") == database.HEAD
        assert scalar("SELECT fault FROM letters")
    engine.dispose()
