"""What leaves the process: credentials hidden whatever they are made of, foreign text inert."""

import json
import random
import string
import subprocess
from urllib.parse import urlsplit

import pytest

from celeriac import redaction
from celeriac.cli.output import print_json
from celeriac.errors import CeleriacError
from celeriac.plan import Metrics, Plan, Pool
from celeriac.redaction import (
    error_line,
    escape_control_characters,
    redacted,
    redacted_values,
    sanitize,
    sanitize_line,
    shell_quote,
)


@pytest.fixture(autouse=True)
def nothing_learnt(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(redaction, "_replacements", ())


@pytest.mark.parametrize(
    ("told", "hidden"),
    [
        ("redis://:secret@h/0", "redis://:***@h/0"),
        ("redis://:pass,word@h/0", "redis://:***@h/0"),
        ("amqp://u:se@cr/et@h:5672//", "amqp://u:***@h:5672//"),
        ("amqp://u:12/ab@h", "amqp://u:***@h"),
        ("redis://:secret@h/0,redis://:secret@i/1", "redis://:***@h/0,redis://:***@i/1"),
        ("neither redis://u:secret@h nor amqp://v:secret@k", "neither redis://u:***@h nor amqp://v:***@k"),
        ("sentinel://:secret@h1:26379,h2:26379/main", "sentinel://:***@h1:26379,h2:26379/main"),
        ("https://0f5b7c1d@sentry.example/7", "https://***@sentry.example/7"),
        ("postgresql://h:5432/db?user=u&password=a@b&x=1", "postgresql://h:5432/db?user=u&password=***&x=1"),
        ("postgresql://h/db?sslpassword=a,b%20c", "postgresql://h/db?sslpassword=***"),
        ("host=h password='two words' dbname=d", "host=h password='***' dbname=d"),
        (r"host=h password=two\ words dbname=d", "host=h password=*** dbname=d"),
        (
            "{'sentinel_kwargs': {'password': 'a b'}, 'x': 1}",
            "{'sentinel_kwargs': {'password': '***'}, 'x': 1}",
        ),
        (r'{"sasl_plain_password":"a\"b","x":1}', '{"sasl_plain_password":"***","x":1}'),
        ("Authorization: Basic c2hvcDpzZWNyZXQ=", "Authorization: ***"),
        ("http://host:80/path", "http://host:80/path"),
        ("https://cdn.example/package@1.2", "https://cdn.example/package@1.2"),
        ("sqlite:///folder/broker.db", "sqlite:///folder/broker.db"),
        (
            "REDIS_PASSWORD: ${REDIS_PASSWORD:?set it in .env}",
            "REDIS_PASSWORD: ${REDIS_PASSWORD:?set it in .env}",
        ),
        ('PASSWORD="${DB_PASSWORD}"', 'PASSWORD="${DB_PASSWORD}"'),
        ("PASSWORD=${DB_PASSWORD:-hunter2}", "PASSWORD=***"),
        ("PASSWORD=${DB}hunter2", "PASSWORD=***"),
        ("redis://:${PASSWORD:?set it}@h/0", "redis://:${PASSWORD:?set it}@h/0"),
        ("redis://:${PASSWORD}@h/0", "redis://:${PASSWORD}@h/0"),
        ("max_tokens=100, unexpected token: '}'", "max_tokens=100, unexpected token: '}'"),
    ],
)
def test_credentials_are_hidden_and_the_rest_is_shown(told: str, hidden: str) -> None:
    assert redacted(told) == hidden
    assert redacted(hidden) == hidden


def test_no_character_of_a_password_ends_it_too_early() -> None:
    draw = random.Random(20)
    for _ in range(2000):
        middle = "".join(draw.choices(string.punctuation + "é%", k=8))
        password = f"Qv7{middle}Zk9"
        for text in (f"at amqp://shop:{password}@h/x, again", repr([f"redis://:{password}@h"])):
            assert "Qv7" not in redacted(text), text
            assert "Zk9" not in redacted(text), text


def test_registered_secret_is_hidden_in_any_context() -> None:
    Plan(broker="redis://:two%20w%40rds@h", metrics=Metrics(auth="prom:Scr4pe!t,other:Als0this"))
    for text in ("got 'two w@rds'", "two%20w%40rds", "user prom, Scr4pe!t", "Als0this"):
        assert "***" in redacted(text)


def test_a_password_that_is_a_word_hides_no_such_word_elsewhere() -> None:
    Plan(broker="amqp://guest:guest@h", state="postgresql://postgres:postgres@h/postgres")
    assert (
        redacted("the guest of postgres at amqp://guest:guest@h")
        == "the guest of postgres at amqp://guest:***@h"
    )


@pytest.mark.slow
def test_long_repetitive_text_does_not_cause_quadratic_matching() -> None:
    # Quadratic matching at this length would exceed the test's timeout.
    for part in ("://a:", "password='", 'token="x \\', "authorization: basic ", ",a://"):
        assert redacted(part * 100_000 + " \npassword=hunter2").endswith("***")


def test_control_characters_are_written_out() -> None:
    assert (
        escape_control_characters("\x1b]0;x\x07\r\x9b2J \u202eevil \udce9")
        == r"\x1b]0;x\x07\r\x9b2J \u202eevil \udce9"
    )
    assert escape_control_characters("tab\tline\né, 👩\u200d💻") == "tab\tline\né, 👩\u200d💻"
    assert sanitize_line("x\n2026-01-01 ERROR") == r"x\n2026-01-01 ERROR"


@pytest.mark.parametrize(
    ("error", "line"),
    [
        ("OSError: 500\r\n\n  See why\x1b", "OSError: 500 See why\\x1b"),
        (repr(OSError("500\nSee why")), "OSError('500 See why')"),
        (repr(OSError("C:\\new")), repr(OSError("C:\\new"))),
        ("OSError: C:\\new", "OSError: C:\\new"),
        ("OSError: password=hunter2\nSee why", "OSError: password=*** See why"),
    ],
)
def test_the_lines_of_an_error_are_joined(error: str, line: str) -> None:
    assert error_line(error) == line


def test_data_stays_data() -> None:
    document = {"password": 'a"b', "urls": ['redis://:a"},b@h'], "count": 3, "nothing": None}
    assert json.loads(json.dumps(redacted_values(document))) == {
        "password": "***",
        "urls": ["redis://:***@h"],
        "count": 3,
        "nothing": None,
    }


def test_every_string_under_a_secret_name_is_hidden_in_any_container() -> None:
    document = {
        "password": ["old", "new"],
        "passwords": {"ann": "a"},
        "tokens": ["t"],
        "secrets": "s",
        "keys": ["k"],
    }
    assert redacted_values(document) == {
        "password": ["***", "***"],
        "passwords": {"ann": "***"},
        "tokens": ["***"],
        "secrets": "***",
        "keys": ["k"],
    }
    assert redacted_values({"tokens": 512, "password": None, "max_tokens": [1, 2]}) == {
        "tokens": 512,
        "password": None,
        "max_tokens": [1, 2],
    }


@pytest.mark.parametrize("word", ["x'; touch PWNED; echo '", "$(id)", "\x1b[2J'\\\n", "two words", "", "é"])
def test_a_shell_takes_a_quoted_word_as_it_is(word: str) -> None:
    line = f"printf %s {shell_quote(word)}"
    assert line.isprintable()
    assert subprocess.run(["bash", "-c", line], capture_output=True, text=True, check=True).stdout == word


def test_an_error_hides_credentials_in_every_part_of_it() -> None:
    url = "redis://shop:S3cr/et@h"
    error = CeleriacError("X-001", url, at=url, known=[url], fix=f"start {url}\x1b[2J")
    for said in (str(error), repr(error), error.at, error.fix, *error.known, *map(str, error.args)):
        assert "S3cr" not in str(said)
        assert "\x1b" not in str(said)
    assert sanitize(str(error)) == str(error)


@pytest.mark.parametrize("delimiter", ";/?#[")
def test_pieces_of_an_unescaped_password_are_hidden(delimiter: str) -> None:
    redaction.register_secrets([f"redis://:First1{delimiter}Second2@cache-1/0"])
    assert redacted("First1, host second2, cache-1") == "***, host ***, cache-1"


def test_password_mistaken_for_a_port_is_hidden() -> None:
    with pytest.raises(ValueError, match="Port") as raised:
        _ = urlsplit("redis://:Qv/7@h").port
    assert "Qv" not in redacted(f"{raised.value}\n{raised.value!r}")


def test_short_password_with_a_space_is_hidden_only_in_its_url() -> None:
    redaction.register_secrets(["redis://:a b@h"])
    assert redacted("a broker at redis://:a b@h") == "a broker at redis://:***@h"


def test_each_url_of_a_failover_list_keeps_its_host() -> None:
    urls = "amqp://u:First1@rabbit-1;amqp://u:Second2@rabbit-2"
    redaction.register_secrets([urls])
    assert redacted(f"First1 Second2 {urls}") == "*** *** amqp://u:***@rabbit-1;amqp://u:***@rabbit-2"


def test_json_keeps_settings_stored_under_a_name_that_looks_secret(
    capsys: pytest.CaptureFixture[str],
) -> None:
    print_json({"pools": {"tokens": Pool(queues=("mail",))}, "kwargs": {"tokens": {"queues": ["mail"]}}})
    document = json.loads(capsys.readouterr().out)
    assert document["pools"]["tokens"]["queues"] == ["mail"]
    assert document["kwargs"]["tokens"]["queues"] == ["***"]


def test_json_hides_credentials_in_values_converted_to_text() -> None:
    assert json.loads(redaction.to_redacted_json([OSError("redis://:secret@h")])) == ["redis://:***@h"]


@pytest.mark.parametrize("user", ["shop", "shop:first"])
@pytest.mark.parametrize("query", ["password=hunter2", "sslmode=require&sslpassword=hunter@2&schema=jobs"])
def test_url_with_a_user_hides_the_password_in_its_query(user, query):
    shown = redaction.redacted_url(f"postgresql://{user}@db/shop?{query}")
    assert "@db/shop?" in shown
    assert not any(part in shown for part in ("hunter", "2", "first"))
