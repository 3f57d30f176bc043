"""Signatures, chains, groups, chords, maps and replacements."""

import json

from celery import chain, chord, current_app, group, shared_task, signature
from celery.canvas import StampingVisitor
from celery.exceptions import Ignore
from effects import note, notes

from programs.table import AnyOrder, ending, ending_type, program, raised, wait_for
from programs.tasks import (
    add,
    add_on_retry,
    arguments,
    echo,
    fail,
    fail_after_retry,
    read_queue,
    read_request,
    record,
    record_error,
    total,
)


@program([[1, 2], {"a": 3, "b": 5}])
def partial_signature():
    return arguments.s(2, a=3, b=4).delay(1, b=5).get()


@program([[2], {}])
def immutable_signature():
    return arguments.si(2).delay(1).get()


@program([11, 12])
def cloned_signature():
    partial = add.s(10)
    return [partial.clone((number,)).delay().get() for number in (1, 2)]


@program(effects=["sent", "sent"])
def signature_sent_twice(log):
    call = record.s("sent", log)
    call.delay()
    call.delay()


@program(3)
def frozen_signature():
    call = add.s(1, 2)
    result = call.freeze()
    call.delay()
    return result.get()


@program(6)
def canvas_stored_as_json():
    stored = json.dumps(chain(add.s(1, 2), add.s(3)))
    return signature(json.loads(stored)).delay().get()


@program([7, 4, 2])
def chain_results():
    result = chain(add.s(1, 1), add.s(2), add.s(3)).delay()
    return [result.get(), result.parent.get(), result.parent.parent.get()]


@program(13)
def partial_chain():
    return (add.s(1) | add.s(2)).delay(10).get()


@program(effects=["a", "b", "c"])
def chain_runs_in_order(log):
    chain(record.si(letter, log) for letter in "abc").delay()


@program(40)
def long_chain():
    return chain(add.s(1) for _ in range(40)).delay(0).get()


@program(10)
def chain_of_chains():
    return chain(chain(add.s(0, 1), add.s(2)), chain(add.s(3), add.s(4))).delay().get()


@program([None, 0, "", [], False])
def chain_passes_false_values():
    results = [(echo.s(value) | echo.s()).delay() for value in (None, 0, "", [], False)]
    return [result.get() for result in results]


@program(6)
def chain_with_retries():
    return (add_on_retry.s(1, 2) | add_on_retry.s(3)).delay().get()


@program(["ShopError", "FAILURE ShopError('sold out')"], effects=["first"])
def failure_stops_a_chain(log):
    result = (record.si("first", log) | fail.s() | record.si("last", log)).delay()
    return [raised(result.get), ending(result)]


@program(effects=["fail_after_retry raised ShopError"])
def errback_of_a_chain(log):
    (add.s(1, 2) | fail_after_retry.s() | record.s(log)).on_error(record_error.s(log)).delay()


@program(effects=[6])
def callback_of_a_chain(log):
    (add.s(1, 2) | add.s(3)).apply_async(link=record.s(log))


@program(True)
def id_of_a_chain_is_its_last_task(log):
    return (add.s(1, 2) | read_request.si("id")).apply_async(task_id=log).get() == [log]


@program(True)
def relatives_in_a_chain():
    result = (add.s(1, 2) | add.s(3) | read_request.si("root_id", "parent_id")).delay()
    return result.get() == [result.parent.parent.id, result.parent.id]


@shared_task(bind=True)
def stop_chain(self):
    self.request.chain = None
    return "stopped"


@program("stopped")
def task_ends_its_chain(log):
    return (stop_chain.s() | record.s(log)).delay().parent.get()


@shared_task(bind=True)
def drop_callbacks(self):
    self.request.callbacks = None
    return "dropped"


@program("dropped")
def task_drops_its_callbacks(log):
    return drop_callbacks.apply_async(link=record.s(log)).get()


@program("REVOKED TaskRevokedError", effects=["first"])
def expired_step_stops_a_chain(log):
    expired = record.si("expired", log).set(expires=-1)
    return ending_type((record.si("first", log) | expired | record.si("last", log)).delay().parent)


@program([0, 2, 4, 6, 8])
def group_keeps_its_order():
    return group(add.s(number, number) for number in range(5)).delay().get()


@program([[], [3]])
def groups_of_none_and_one():
    return [group([]).delay().get(), group([add.s(1, 2)]).delay().get()]


@program([11, 12])
def partial_group():
    return group(add.s(1), add.s(2)).delay(10).get()


@program([1, 2, 3])
def nested_groups_are_flattened():
    return group(group(echo.s(1), echo.s(2)), echo.s(3)).delay().get()


@program([3, 7])
def group_of_chains():
    return group(echo.s(1) | add.s(2), echo.s(3) | add_on_retry.s(4)).delay().get()


@program([4, 5])
def chain_into_a_group():
    return (add.s(1, 2) | group(add.s(1), add.s(2))).delay().get()


@program(["[1, ShopError('sold out'), 3]", True, False, 2, "ShopError"])
def group_with_a_failure():
    result = group(echo.s(1), fail.s(), echo.s(3)).delay()
    values = result.get(propagate=False)
    return [repr(values), result.failed(), result.successful(), result.completed_count(), raised(result.get)]


@program(effects=["fail raised ShopError", "fail raised ShopError"])
def errback_of_a_group_runs_for_each_failure(log):
    members = group(fail.s(), echo.s(1), fail.s())
    members.link_error(record_error.s(log))
    members.delay()


@program([1, 2, 3])
def skewed_group():
    return group([echo.s(1), echo.s(2), echo.s(3)]).skew(start=0.1, step=0.1).delay().get()


@program(True)
def members_know_their_group():
    result = group(read_request.s("group", "group_index") for _ in range(2)).delay()
    return result.get() == [[result.id, 0], [result.id, 1]]


@program(90)
def chord_sums():
    return chord(add.s(number, number) for number in range(10))(total.s()).get()


@program(["slow", "fast"])
def chord_keeps_the_order_of_its_header():
    return chord([echo.s("slow").set(countdown=0.3), echo.s("fast")], echo.s()).delay().get()


@program([[], [1]])
def chords_of_none_and_one():
    return [chord([], echo.s()).delay().get(), chord([echo.s(1)], echo.s()).delay().get()]


@program(effects=[[3, 7]])
def chord_waits_for_retries(log):
    chord([add_on_retry.s(1, 2), add_on_retry.s(3, 4)], record.s(log)).delay()


@program(effects=[[None, None]])
def chord_of_equal_calls_without_values(log):
    chord([echo.s(None), echo.s(None)], record.s(log)).delay()


@program(effects=["done"])
def immutable_body(log):
    chord([echo.s(1), echo.s(2)], record.si("done", log)).delay()


@program(23)
def partial_chord():
    return chord([add.s(1), add.s(2)], total.s()).delay(10).get()


@program(19)
def chord_inside_a_chain():
    return (add.s(1, 2) | group(add.s(1), add.s(2)) | total.s() | add.s(10)).delay().get()


@program([3, 7])
def chord_of_chords():
    inner = [chord([echo.s(number), echo.s(number + 1)], total.s()) for number in (1, 3)]
    return chord(inner, echo.s()).delay().get()


@program([2, 4])
def chord_of_chains():
    return chord([echo.s(1) | add.s(1), echo.s(2) | add.s(2)], echo.s()).delay().get()


@program([3, [1, 2]])
def group_as_the_body():
    return chord([echo.s(1), echo.s(2)], group(total.s(), echo.s())).delay().get()


@program("FAILURE ChordError", effects=["sibling"])
def failure_in_the_header(log):
    header = [fail.s(), record.si("sibling", log).set(countdown=0.2)]
    return ending_type(chord(header, record.si("body", log)).delay())


@program("FAILURE ChordError", effects=["cleanup"])
def errback_of_the_body_runs_once(log):
    body = record.si("body", log).on_error(record.si("cleanup", log))
    return ending_type(chord([fail.s(), fail_after_retry.s(), echo.s(1)], body).delay())


@program(effects=AnyOrder(["sibling", "cleanup"]))
def failure_in_a_chain_of_the_header(log):
    header = [fail.s() | record.si("skipped", log), record.si("sibling", log)]
    chord(header, record.si("body", log).on_error(record.si("cleanup", log))).delay()


@program(effects=["sibling", "cleanup"])
def errback_of_the_body_waits_for_the_header(log):
    header = [fail.s(), record.si("sibling", log).set(countdown=0.5)]
    chord(header, echo.s().on_error(record.si("cleanup", log))).delay()


@program("FAILURE ShopError('sold out')", effects=["fail raised ShopError"])
def failure_in_the_body(log):
    return ending(chord([echo.s(1), echo.s(2)], fail.s().on_error(record_error.s(log))).delay())


@program("FAILURE ChordError")
def expired_member_fails_a_chord(log):
    return ending_type(chord([echo.s(1), echo.s(2).set(expires=-1)], record.s(log)).delay())


@program([["other", "other"], "other"])
def options_of_a_whole_chord():
    result = chord([read_queue.s(), read_queue.s()], read_queue.s()).apply_async(queue="other")
    return [result.parent.get(), result.get()]


@shared_task(bind=True)
def add_member(self):
    self.add_to_chord(echo.s(10))
    return 1


@program(13)
def task_adds_to_its_chord():
    return chord([add_member.s(), echo.s(2)], total.s()).delay().get()


@program([[3, 7], [3, 7]])
def map_and_starmap():
    return [total.map([[1, 2], [3, 4]]).delay().get(), add.starmap([(1, 2), (3, 4)]).delay().get()]


@program([[0, 2], [4, 6], [8]])
def chunks():
    return add.chunks(zip(range(5), range(5), strict=True), 2).delay().get()


@program([[2, 4], [6]])
def chunks_as_the_header():
    return (add.chunks([(1, 1), (2, 2), (3, 3)], 2).group() | echo.s()).delay().get()


@program("FAILURE ShopError('sold out')")
def failure_in_a_map():
    return ending(fail.map([1, 2]).delay())


@shared_task(bind=True)
def become(self, *args):
    return self.replace(signature(args[-1]))


@program(3)
def replaced_by_a_task():
    return become.delay(add.s(1, 2)).get()


@program(6)
def replaced_by_a_chain():
    return become.delay(add.s(1, 2) | add_on_retry.s(3)).get()


@program([1, 2])
def replaced_by_a_group():
    return become.delay(group(echo.s(1), echo.s(2))).get()


@program(3)
def replaced_by_a_chord():
    return become.delay(chord([echo.s(1), echo.s(2)], total.s())).get()


@program(13)
def replaced_inside_a_chain():
    return (echo.s(0) | become.s(add.s(1, 2)) | add.s(10)).delay().get()


@program([[1, 2], 3])
def replaced_inside_a_chord():
    return chord([become.s(group(echo.s(1), echo.s(2))), echo.s(3)], echo.s()).delay().get()


@program(effects=[3])
def replacement_keeps_the_callback(log):
    become.apply_async((add.s(1, 2),), link=record.s(log))


@program("FAILURE ShopError('sold out')", effects=["fail raised ShopError"])
def replacement_keeps_the_errback(log):
    return ending(become.apply_async((fail.s(),), link_error=record_error.s(log)))


@shared_task(bind=True)
def factorial(self, number, product=1):
    if number == 1:
        return product
    return self.replace(factorial.s(number - 1, product * number))


@program(120)
def task_replaces_itself():
    return factorial.delay(5).get()


@shared_task
def fan_out(numbers, log):
    chord([add.s(number, 1) for number in numbers], record.s(log)).delay()


@program(effects=[[2, 3]])
def task_starts_a_chord(log):
    fan_out.delay([1, 2], log)


@shared_task(bind=True)
def record_stamp(self, log, name):
    note(log, self.request.stamps[name])
    if not self.request.retries:
        raise self.retry(countdown=0)


@program(effects=["b7"] * 6)
def stamps_reach_each_task_and_retry(log):
    call = record_stamp.si(log, "batch")
    canvas = call.clone() | group(call.clone(), call.clone())
    canvas.stamp(batch="b7")
    canvas.delay()


class Monitor(StampingVisitor):
    def on_signature(self, sig, **headers):
        return {"monitor": "m1"}


@program(effects=["m1"] * 4)
def stamping_visitor(log):
    canvas = record_stamp.si(log, "monitor") | record_stamp.si(log, "monitor")
    canvas.stamp(visitor=Monitor())
    canvas.delay()


@program([6, [1, 2], 3])
def eager_canvases():
    members = [echo.s(1), echo.s(2)]
    canvases = [add.s(1, 2) | add.s(3), group(members), chord(members, total.s())]
    return [canvas.apply().get() for canvas in canvases]


@program([True, 2])
def polling_a_group():
    result = group(echo.s(1), add.s(1, 2)).delay()
    wait_for(result.ready)
    return [result.successful(), result.completed_count()]


@shared_task(bind=True)
def insert_step(self, value):
    self.request.chain.append(add.s(100))
    return value


@program(103)
def task_inserts_a_step_into_its_chain():
    return (insert_step.s(1) | add.s(2)).delay().get()


@shared_task(bind=True)
def skip_step(self, value):
    self.request.chain.pop()
    return value


@program(3)
def task_skips_the_next_step(log):
    return (skip_step.s(1) | record.s(log) | add.s(2)).delay().get()


@shared_task(bind=True)
def stop_chain_and_retry(self, log):
    note(log, len(self.request.chain or []))
    if not self.request.retries:
        self.request.chain = None
        raise self.retry(countdown=0)


@program(effects=[1, 0])
def ended_chain_stays_ended_in_a_retry(log):
    (stop_chain_and_retry.s(log) | record.s(log)).delay()


@shared_task(bind=True)
def drop_errbacks(self):
    self.request.errbacks = None
    raise ValueError("handled")


@program("FAILURE ValueError('handled')")
def task_drops_its_errbacks(log):
    return ending(drop_errbacks.apply_async(link_error=record_error.s(log)))


@shared_task(bind=True)
def pause_chain(self, log):
    note(f"{log}-rest", self.request.chain)
    raise Ignore


@program(6)
def caller_resumes_a_paused_chain(log):
    result = (pause_chain.s(log) | add.s(2) | add.s(3)).delay()
    (rest,) = wait_for(lambda: notes(f"{log}-rest"))
    chain(signature(step) for step in reversed(rest)).delay(1)
    return result.get()


@shared_task(bind=True)
def finish_by_hand(self):
    self.backend.mark_as_done(self.request.id, 10, request=self.request)
    raise Ignore


@program(12)
def member_reports_to_its_chord_by_hand():
    return chord([finish_by_hand.s(), echo.s(2)], total.s()).delay().get()


@program(3)
def chord_of_ignored_results():
    return chord([echo.s(number).set(ignore_result=True) for number in (1, 2)], total.s()).delay().get()


@program(effects=[[1, 2], [1, 2]])
def canvas_sent_again_after_it_has_ended(log):
    canvas = chord([echo.s(1), echo.s(2)], record.s(log))
    canvas.delay().get()
    canvas.delay()


@program(effects=[[1, 2], [3, 4]])
def one_body_for_two_chords(log):
    body = record.s(log)
    chord([echo.s(1), echo.s(2)])(body).get()
    chord([echo.s(3), echo.s(4)])(body)


@program(effects=[[1, 1, 1]])
def one_signature_three_times_in_a_header(log):
    chord([echo.s(1)] * 3, record.s(log)).delay()


@program(effects=AnyOrder([1, 2]))
def one_callback_for_two_calls(log):
    callback = record.s(log)
    echo.apply_async((1,), link=callback)
    echo.apply_async((2,), link=callback)


@program(effects=AnyOrder([1, 2, [1, 2]]))
def members_of_a_header_have_callbacks(log):
    chord([echo.s(number).set(link=record.s(log)) for number in (1, 2)], record.s(log)).delay()


@program(effects=[[4, 5]])
def chord_as_a_callback(log):
    add.apply_async((1, 2), link=chord([add.s(1), add.s(2)], record.s(log)))


@program(effects=["first", "second"])
def chain_as_an_errback(log):
    fail.apply_async(link_error=record.si("first", log) | record.si("second", log))


@program([[[1, 2]], [[1, 2]]])
def group_after_a_group():
    result = chain(group(echo.s(1), echo.s(2)), group(arguments.s(), arguments.s())).delay()
    return [args for args, _ in result.get()]


@program(effects=["cleanup"])
def failure_before_a_chord(log):
    body = record.si("body", log)
    (fail.s() | group(echo.s(), echo.s()) | body).on_error(record.si("cleanup", log)).delay()


@program("FAILURE ChordError")
def failed_chord_stops_its_chain(log):
    return ending_type((group(fail.s(), echo.s(1)) | total.s() | record.s(log)).delay())


@program(4950)
def chord_of_a_hundred():
    return chord(echo.s(number) for number in range(100))(total.s()).get()


@program([[1, 2], 2])
def header_results_outlive_the_chord():
    result = chord([echo.s(1), echo.s(2)], total.s()).delay()
    result.get()
    return [result.parent.get(), current_app.AsyncResult(result.parent.results[1].id).result]
