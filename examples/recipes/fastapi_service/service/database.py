"""The service's tables. `python -m service.database` creates them."""

import os
from datetime import date

from sqlalchemy import JSON, create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

import celeriac

engine = create_engine(os.environ.get("DATABASE_URL", "sqlite:///service.db"))
Session = sessionmaker(engine, expire_on_commit=False)


class Base(DeclarativeBase):
    pass


celeriac.outbox_table(Base.metadata)


class Customer(Base):
    __tablename__ = "customers"

    name: Mapped[str] = mapped_column(primary_key=True)
    webhook_url: Mapped[str | None]
    crm_token: Mapped[str | None]
    crm_cursor: Mapped[int] = mapped_column(default=0)


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)
    customer: Mapped[str]
    item: Mapped[str]


class Place(Base):
    __tablename__ = "places"

    address: Mapped[str] = mapped_column(primary_key=True)
    position: Mapped[list[float]] = mapped_column(JSON)


class Contact(Base):
    __tablename__ = "contacts"

    customer: Mapped[str] = mapped_column(primary_key=True)
    id: Mapped[int] = mapped_column(primary_key=True)
    email: Mapped[str]


class DailySales(Base):
    __tablename__ = "daily_sales"

    day: Mapped[date] = mapped_column(primary_key=True)
    cents: Mapped[int]


if __name__ == "__main__":
    Base.metadata.create_all(engine)
