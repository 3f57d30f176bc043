from django.contrib.auth.models import User
from providers import CardDeclined, carrier, payments
from shop.models import Order
from shop.payment import check_out, fulfil

from tests.base import RecipeTest


def actions():
    return [request["action"] for request in payments.requests() + carrier.requests()]


class PaymentTests(RecipeTest):
    def setUp(self):
        super().setUp()
        self.user = User.objects.create(username="ada")

    def test_a_short_outage_only_delays_the_shipment(self):
        with carrier.outage():
            result = check_out(self.user, 2500)
            self.celeriac.advance("15s")
        self.celeriac.drain()
        assert result.get() == "shipped"
        assert actions() == ["charge", "ship"]

    def test_a_declined_card_ships_nothing(self):
        result = check_out(self.user, payments.CARD_LIMIT_CENTS + 1)
        self.celeriac.drain()
        self.assertRaises(CardDeclined, result.get)
        assert actions() == []
        self.celeriac.letters.none()

    def test_a_replay_finishes_the_refund_and_does_not_ship(self):
        with carrier.outage():
            result = check_out(self.user, 2500)
            self.celeriac.run()
            with payments.outage():
                self.celeriac.drain()
        assert self.celeriac.letters.replay(fulfil) == 1
        self.celeriac.drain()
        assert result.get() == "refunded"
        assert actions() == ["charge", "refund"]

    def test_a_run_without_checkpoints_does_not_ship_a_refunded_order(self):
        with carrier.outage():
            check_out(self.user, 2500)
            self.celeriac.drain()
        result = fulfil.delay(Order.objects.get().pk)
        self.celeriac.drain()
        assert result.get() == "refunded"
        assert carrier.requests() == []
        assert len(payments.effects("charge")) == len(payments.effects("refund")) == 1

    def test_cancelling_refunds_the_charge(self):
        with carrier.outage():
            result = check_out(self.user, 2500)
            self.celeriac.run()
        self.operator.cancel(result.id)
        self.celeriac.drain()
        assert result.state == "REVOKED"
        assert actions() == ["charge", "refund"]


class ResumingTests(RecipeTest):
    celeriac_mode = "inline"

    def test_an_interruption_at_any_step_changes_nothing(self):
        order = Order.objects.create(user=User.objects.create(username="ada"), cents=2500)

        def reset():
            order.save()
            payments.forget()
            carrier.forget()

        assert self.celeriac.assert_resumable(fulfil.s(order.pk), reset=reset, state=actions) == "shipped"
        with carrier.outage():
            assert (
                self.celeriac.assert_resumable(fulfil.s(order.pk), reset=reset, state=actions) == "refunded"
            )
