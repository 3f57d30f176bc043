import pytest
from fastapi.testclient import TestClient
from service.database import Base, Customer, Session
from service.web import app
from sqlalchemy import create_engine

import celeriac


@pytest.fixture(autouse=True)
def database(tmp_path, monkeypatch):
    """Give each test its own stand-ins, and a database with two customers."""
    monkeypatch.setenv("STAND_INS", str(tmp_path / "stand_ins.db"))
    engine = create_engine(f"sqlite:///{tmp_path}/service.db")
    Base.metadata.create_all(engine)
    Session.configure(bind=engine)
    with Session.begin() as session:
        for name in ("acme", "globex"):
            session.add(Customer(name=name, webhook_url=f"https://{name}.test/events"))
    yield
    engine.dispose()


@pytest.fixture
def client(celeriac_bench):
    with TestClient(app) as client:
        yield client


@pytest.fixture
def operator(celeriac_bench):
    return celeriac.Operator(celeriac_bench.app)
