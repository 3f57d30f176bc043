"""A PostgreSQL coordination store whose user loses a privilege while it is in use."""

from contextlib import closing
from datetime import timedelta
from uuid import uuid4

import psycopg
import pytest
from sqlalchemy import make_url

from celeriac.coordination import open_coordination
from celeriac.errors import CoordinationUnavailable

TTL = timedelta(seconds=60)


@pytest.mark.parametrize("privilege", ["USAGE ON SCHEMA public", "ALL ON celeriac_leases"])
def test_store_is_unavailable_until_a_revoked_privilege_is_restored(postgres_url, privilege):
    user = f"user_{uuid4().hex}"
    url = make_url(postgres_url).set(username=user, password="secret").render_as_string(hide_password=False)
    with psycopg.connect(postgres_url, autocommit=True) as admin:
        admin.execute(f"CREATE ROLE {user} LOGIN PASSWORD 'secret'")
        admin.execute("REVOKE ALL ON SCHEMA public FROM PUBLIC")
        admin.execute(f"GRANT ALL ON SCHEMA public TO {user}")
        with closing(open_coordination(url)) as store:
            assert store.acquire("beat", "a", TTL)

            admin.execute(f"REVOKE {privilege} FROM {user}")
            with pytest.raises(CoordinationUnavailable, match="grant this user access"):
                store.acquire("beat", "a", TTL)

            admin.execute(f"GRANT {privilege} TO {user}")
            assert store.acquire("beat", "a", TTL)
