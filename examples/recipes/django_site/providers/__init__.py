"""Local stand-ins for the outside services that the recipes call."""

from providers.base import Provider


class BadAddress(Exception):
    """The provider will never deliver to this address."""


class CardDeclined(Exception):
    """Nothing was charged."""


class Mailer(Provider):
    def send(self, to, subject, *, idempotency_key):
        self.connect()
        if to.endswith(".invalid"):
            raise BadAddress(to)
        self.record("send", to=to, subject=subject, idempotency_key=idempotency_key)


class Sms(Provider):
    def send(self, to, text, *, idempotency_key):
        self.record("send", to=to, text=text, idempotency_key=idempotency_key)


class Billing(Provider):
    def change_plan(self, subscription, plan):
        self.record("change", subscription=subscription, plan=plan)

    def current_plan(self, subscription):
        self.connect()
        plans = {change["subscription"]: change["plan"] for change in self.requests("change")}
        return plans.get(subscription, "free")


class SearchIndex(Provider):
    def bulk(self, *, upsert, delete):
        self.record("bulk", upsert=upsert, delete=delete)

    def documents(self):
        """Return the name of each indexed product, by its id."""
        names = {}
        for request in self.requests("bulk"):
            names.update({document["id"]: document["name"] for document in request["upsert"]})
            for deleted in request["delete"]:
                names.pop(deleted, None)
        return names


class Storage(Provider):
    def put(self, path, text):
        self.record("put", path=path, text=text)

    def join(self, folder, path):
        """Store the files of a folder as one, in the order of their names."""
        parts = [text for name, text in sorted(self.files().items()) if name.startswith(f"{folder}/")]
        self.put(path, "".join(parts))

    def delete(self, folder):
        self.record("delete", folder=folder)

    def files(self):
        """Return the text of each file, by its path."""
        files = {}
        for request in self.requests():
            if request["action"] == "put":
                files[request["path"]] = request["text"]
            else:
                prefix = f"{request['folder']}/"
                files = {path: text for path, text in files.items() if not path.startswith(prefix)}
        return files


class Payments(Provider):
    CARD_LIMIT_CENTS = 100_000

    def charge(self, order, cents, *, idempotency_key):
        self.connect()
        if cents > self.CARD_LIMIT_CENTS:
            raise CardDeclined(f"order {order}")
        self.record("charge", order=order, cents=cents, idempotency_key=idempotency_key)

    def refund(self, order, *, idempotency_key):
        """Refund an order's charge, if it has one."""
        self.connect()
        if any(charge["order"] == order for charge in self.requests("charge")):
            self.record("refund", order=order, idempotency_key=idempotency_key)


class Carrier(Provider):
    def ship(self, order, *, idempotency_key):
        self.record("ship", order=order, idempotency_key=idempotency_key)


mailer = Mailer("mailer")
sms = Sms("sms")
billing = Billing("billing")
index = SearchIndex("index")
storage = Storage("storage")
payments = Payments("payments")
carrier = Carrier("carrier")
