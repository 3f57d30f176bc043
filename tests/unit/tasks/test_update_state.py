"""`update_state` on a result backend of Celery's."""


def test_a_failure_that_is_not_an_exception_can_be_read(make_shop):
    shop = make_shop(results="cache+memory://")
    shop.a.update_state("failed-by-hand", "FAILURE", {"reason": "out of stock"})
    result = shop.a.AsyncResult("failed-by-hand")
    assert (result.state, result.result.args) == ("FAILURE", ({"reason": "out of stock"},))
