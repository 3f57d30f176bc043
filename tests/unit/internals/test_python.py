import threading
from concurrent.futures import ThreadPoolExecutor

from celeriac.internals.python import cached_property


def test_threads_that_compute_a_cached_property_together_get_the_same_value():
    both_computing = threading.Barrier(2, timeout=60)

    class Owner:
        @cached_property
        def value(self):
            both_computing.wait()
            return object()

    owner = Owner()
    with ThreadPoolExecutor(2) as threads:
        first, second = threads.map(lambda _: owner.value, range(2))
    assert first is second is owner.value


def test_override_can_build_on_the_cached_value_of_its_base_class():
    class Base:
        @cached_property
        def value(self):
            return 1

    class Derived(Base):
        @cached_property
        def value(self):
            return super().value + 1

    derived = Derived()
    assert (derived.value, derived.value) == (2, 2)
