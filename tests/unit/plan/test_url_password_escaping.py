"""Passwords that contain reserved URL characters."""

import pytest

from celeriac.plan import Plan, check


@pytest.mark.parametrize("url", ["redis://:{}@h/0", "amqp://shop:{}@h:5672//", "redis+cluster://:{}@h:1;i:2"])
@pytest.mark.parametrize("template", ["Qv{}Zk", "{}Zk", "Qv{}", "917{}Zk", "Qv,{}Zk", "Qv@Qv{}Zk", "Qv;{}Zk"])
def test_unescaped_password_is_rejected_and_not_shown(url: str, template: str) -> None:
    for delimiter in ";/?#[":
        findings = check(Plan(broker=url.format(template.format(delimiter))))
        assert "PLAN-087" in [finding.code for finding in findings], delimiter
        assert not [piece for piece in ("Qv", "Zk", "917") if piece in " ".join(map(str, findings))]


@pytest.mark.parametrize(
    ("key", "url"),
    [
        ("broker", "redis://:a%2Fb%3B@h/0"),
        ("broker", "redis://:a,b@h:1"),
        ("broker", "redis://:a@b@[::1]:1"),
        ("broker", "redis://:p@[fe80::a]/0"),
        ("broker", "amqp://u:p@h:5672//"),
        ("broker", "amqp://u:p@h:5672/shop@eu"),
        ("broker", "sqs://key:secret@"),
        ("broker", "sentinel://:p@h:1;sentinel://:p@i:1"),
        ("broker", "redis+cluster://:p@h:1;i:2"),
        ("broker", "sqlite:////data/a:b@c/broker.db"),
        ("state", "postgresql://u:a;b@h/db"),
        ("state", "postgresql://h:5432/db?user=ann@example.com"),
        ("state", "postgresql://u:p@/db?host=/run/postgresql"),
    ],
)
def test_valid_url_is_accepted(key: str, url: str) -> None:
    assert "PLAN-087" not in [finding.code for finding in check(Plan(**{key: url}))]
