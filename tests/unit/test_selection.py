"""The markers decide which cases CI runs, and the release check samples the rest."""

from itertools import combinations, product

import pytest

import selection


class Case:
    """The parts of a pytest item that the selection reads."""

    def __init__(self, variant, *markers, test="test_order"):
        self.nodeid = f"tests/contract/test_queues.py::{test}[{variant}]"
        self.get_closest_marker = {marker.name: marker for marker in markers}.get


@pytest.mark.parametrize(
    ("marker", "expected"),
    [
        (pytest.mark.slow, ["redis-1", "redis-2", "postgres-1"]),
        (pytest.mark.full(on=["postgres"]), ["redis-1", "redis-2"]),
        (pytest.mark.full(except_for=["redis-2"]), ["redis-2"]),
        (pytest.mark.full, []),
        (pytest.mark.soak, []),
    ],
)
def test_marker_decides_which_variants_ci_runs(marker, expected):
    variants = ["redis-1", "redis-2", "postgres-1"]
    assert [variant for variant in variants if selection.is_in_ci(Case(variant, marker))] == expected


def test_ci_keeps_a_share_of_each_sampled_test_but_all_its_quick_cases():
    sampled = pytest.mark.sampled(one_in=4)
    many = [Case(f"redis-{number}", sampled, test="many") for number in range(8)]
    single = Case("redis", sampled, test="single")
    quick = [Case(number, sampled, test="quick") for number in range(8)]
    for case in quick:
        case.nodeid = case.nodeid.replace("contract", "unit")

    unsampled = selection.find_unsampled([*many, single, *quick])

    assert len(unsampled) == 6
    assert set(unsampled) < set(many)


def test_sample_and_ci_together_cover_every_pair_of_values():
    def pairs(variants):
        return {pair for variant in variants for pair in combinations(variant.split("-"), 2)}

    variants = ["-".join(values) for values in product("abcd", "efgh", "ijkl")]
    cases = [Case(variant, pytest.mark.full(except_for=["a-e-i"])) for variant in variants]

    sample = [selection.variant_of(case) for case in selection.sample_omitted(cases)]

    assert "a-e-i" not in sample
    assert pairs([*sample, "a-e-i"]) == pairs(variants)
    assert len(sample) < len(variants) / 2


def test_sample_has_every_value_of_a_single_parameter_and_no_soak():
    omitted = [Case("redis", pytest.mark.full), Case("sqlite", pytest.mark.full)]
    assert selection.sample_omitted([*omitted, Case("sqs", pytest.mark.soak)]) == omitted


def test_limited_sample_has_every_test_and_takes_turns_with_the_variants():
    full = pytest.mark.full(except_for=["redis"])
    cases = [Case(broker, full, test=test) for test in "abc" for broker in ("redis", "sqlite", "sqs")]
    sample = selection.sample_omitted(cases, limit=1)
    assert [case.nodeid.partition("::")[2] for case in sample] == ["a[sqlite]", "b[sqs]", "c[sqlite]"]


def test_sample_has_a_variant_whose_name_starts_like_that_of_ci():
    full = pytest.mark.full(except_for=["user-1-long"])
    short, long = Case("user-1", full), Case("user-1-long", full)
    assert selection.sample_omitted([short, long]) == [short]


@pytest.mark.parametrize(
    "marker",
    [pytest.mark.full(["redis"]), pytest.mark.full(exept_for=["redis"]), pytest.mark.full(on="postgres")],
)
def test_mistaken_marker_is_refused(marker):
    with pytest.raises(pytest.UsageError, match="full takes"):
        selection.check_full_markers([Case("redis", marker)])
