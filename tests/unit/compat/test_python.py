import threading
from concurrent.futures import ThreadPoolExecutor

from celeriac.compat.python import cached_property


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
