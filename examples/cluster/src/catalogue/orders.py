"""Order confirmation. It has the highest priority because a customer is waiting."""

import structlog
from sqlalchemy import delete, func, insert, select

import celeriac
from catalogue.rows import orders, prices, rows

logger = structlog.get_logger(__name__)


@celeriac.task(name="catalogue.orders.confirm")
def confirm(order_id: str, part: str, amount: int) -> int:
    """Confirm an order at the lowest current price and return its total in cents.

    Raises:
        LookupError: If no supplier has the part.
    """
    with rows() as connection:
        lowest = connection.execute(select(func.min(prices.c.cents)).where(prices.c.part == part)).scalar()
        if lowest is None:
            raise LookupError(f"no supplier has {part}")
        cents = int(lowest) * amount
        connection.execute(delete(orders).where(orders.c.id == order_id))
        connection.execute(insert(orders).values(id=order_id, part=part, cents=cents))
    logger.info("order confirmed", order_id=order_id, part=part, cents=cents)
    return cents
