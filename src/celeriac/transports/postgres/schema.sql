-- The tables and functions of Celeriac's broker. Times are seconds since the epoch, on the server's clock.

CREATE TABLE {schema}.celeriac_broker_format (version integer NOT NULL);
INSERT INTO {schema}.celeriac_broker_format VALUES ({version});

-- One narrow row for each unacknowledged message. It is claimed if it has an owner, delayed if it has a due time, and
-- otherwise ready.
CREATE TABLE {schema}.celeriac_messages (
    id          bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    txid        bigint NOT NULL DEFAULT pg_current_xact_id()::text::bigint,  -- the transaction that made it ready
    owner       bigint,
    claim       bigint,  -- identifies the fetch, so that a late acknowledgement has no effect
    sent        float8 NOT NULL DEFAULT date_part('epoch', clock_timestamp()),
    due         float8,
    expires     float8,
    first_sent  float8,
    size        integer NOT NULL,
    deliveries  integer NOT NULL DEFAULT 0,  -- the number of worker crashes
    priority    integer NOT NULL,
    lane        integer NOT NULL,  -- 3 * priority, plus 1 if it was delayed or 2 if it was requeued
    redelivered boolean NOT NULL DEFAULT false,
    started     boolean NOT NULL DEFAULT false,  -- whether a crash of its owner counts against it
    queue       text NOT NULL,
    task_id     text,
    task        text,
    deferred_by text
) WITH ({vacuum});
CREATE INDEX celeriac_messages_ready ON {schema}.celeriac_messages (queue, lane, txid, id)
    WHERE owner IS NULL AND due IS NULL;
CREATE INDEX celeriac_messages_delayed ON {schema}.celeriac_messages (queue, due) WHERE due IS NOT NULL;
CREATE INDEX celeriac_messages_claimed ON {schema}.celeriac_messages (owner, claim) WHERE owner IS NOT NULL;
CREATE INDEX celeriac_messages_expiring ON {schema}.celeriac_messages (expires) WHERE expires IS NOT NULL;

-- The unclaimed messages, in a form that uses the indexes.
CREATE VIEW {schema}.celeriac_waiting AS
    SELECT id, queue FROM {schema}.celeriac_messages WHERE owner IS NULL AND due IS NULL
    UNION ALL SELECT id, queue FROM {schema}.celeriac_messages WHERE due IS NOT NULL;

-- The content of each message. Claims and requeues do not rewrite it.
CREATE TABLE {schema}.celeriac_payloads (
    id       bigint PRIMARY KEY,
    is_text  boolean NOT NULL,
    envelope bytea NOT NULL,
    body     bytea
) WITH ({vacuum});

-- The hashes of idempotency keys, and of each sender's latest send.
CREATE TABLE {schema}.celeriac_receipts (key uuid PRIMARY KEY, expires float8 NOT NULL) WITH ({vacuum});
CREATE INDEX celeriac_receipts_expiring ON {schema}.celeriac_receipts (expires);

CREATE TABLE {schema}.celeriac_consumers (
    id      bigint PRIMARY KEY,
    name    text NOT NULL,
    host    text NOT NULL,
    pid     integer NOT NULL,
    queues  text[] NOT NULL,
    running bigint[] NOT NULL DEFAULT ARRAY[]::bigint[],
    lease_s float8 NOT NULL,
    renewed float8,
    expires float8 NOT NULL
) WITH ({vacuum}, fillfactor = 50);

CREATE TABLE {schema}.celeriac_queues (
    name          text PRIMARY KEY,
    message_ttl_s float8,
    unused_ttl_s  float8,
    used          float8 NOT NULL DEFAULT date_part('epoch', clock_timestamp()),
    auto_delete   boolean NOT NULL DEFAULT false
);
CREATE TABLE {schema}.celeriac_exchanges (name text PRIMARY KEY, type text NOT NULL);
CREATE TABLE {schema}.celeriac_bindings (
    exchange text, routing_key text, queue text, PRIMARY KEY (exchange, routing_key, queue)
);

-- Return a position: the first ready message in each lane of the queues, and the snapshot in which it was found.
--
-- While any old snapshot is open, vacuum cannot remove index entries, and a search from the start reads all of them.
-- This search resumes from the previous position. Whatever has become ready since was written by a transaction that
-- the previous snapshot could not see, so starting no later than the oldest of those misses nothing.
CREATE FUNCTION {schema}.celeriac_position(queues text[], previous jsonb) RETURNS jsonb {function} AS $$
DECLARE
    moment float8 := date_part('epoch', clock_timestamp());
    before pg_snapshot := previous->>'snapshot';
BEGIN
    RETURN (
        WITH horizon AS MATERIALIZED (
            SELECT coalesce(least(
                min(running::text::bigint), pg_snapshot_xmax(before)::text::bigint, (previous->>'own')::bigint
            ), 0) AS txid
            FROM pg_snapshot_xip(before) AS running WHERE pg_visible_in_snapshot(running, pg_current_snapshot())
        )
        SELECT jsonb_build_object(
            -- A snapshot does not list its own transaction as running.
            'snapshot', pg_current_snapshot()::text, 'own', pg_current_xact_id_if_assigned()::text,
            'heads', coalesce(
                jsonb_object_agg(l.lane || ' ' || q.name, jsonb_build_array(head.txid, head.id)), jsonb_build_object()
            )
        )
        FROM horizon, unnest(queues) AS q (name), generate_series(0, 29) AS l (lane),
        LATERAL (SELECT previous->'heads'->(l.lane || ' ' || q.name) AS head OFFSET 0) AS old,
        LATERAL (
            SELECT m.txid, m.id FROM {schema}.celeriac_messages AS m
            WHERE m.queue = q.name AND m.lane = l.lane AND m.owner IS NULL AND m.due IS NULL
                AND (m.txid, m.id) >= (
                    least((old.head->>0)::bigint, horizon.txid),
                    CASE WHEN (old.head->>0)::bigint < horizon.txid THEN (old.head->>1)::bigint ELSE 0 END
                )
                AND (m.expires IS NULL OR m.expires > moment)
            ORDER BY m.txid, m.id LIMIT 1
        ) AS head
    );
END $$;

-- Count up to `at_most` ready and up to `at_most` delayed messages. The reply is also a position.
CREATE FUNCTION {schema}.celeriac_length(name text, at_most bigint, previous jsonb) RETURNS jsonb {function} AS $$
DECLARE
    place jsonb := {schema}.celeriac_position(ARRAY[name], previous);
BEGIN
    RETURN place || jsonb_build_object('length', (
        SELECT count(*) FROM jsonb_each(place->'heads') AS head, LATERAL (
            SELECT FROM {schema}.celeriac_messages AS m
            WHERE m.queue = name AND m.lane = split_part(head.key, ' ', 1)::integer AND m.owner IS NULL
                AND m.due IS NULL AND (m.txid, m.id) >= ((head.value->>0)::bigint, (head.value->>1)::bigint)
            ORDER BY m.txid, m.id LIMIT at_most
        ) AS ready
    ) + (
        SELECT count(*) FROM (
            SELECT FROM {schema}.celeriac_messages AS m WHERE m.queue = name AND m.due IS NOT NULL LIMIT at_most
        ) AS delayed
    ));
END $$;

-- Store all messages or none. `content` holds the envelope and the body of each message in turn.
--
-- A repeated call with the same receipt stores nothing. The reply has the lengths of the queues in `limits`, and names
-- the queue that is full, if any.
CREATE FUNCTION {schema}.celeriac_send(request jsonb, content bytea) RETURNS jsonb {function} AS $$
DECLARE
    moment float8 := date_part('epoch', clock_timestamp());
    lengths jsonb := jsonb_build_object();
    item jsonb;
    name text;
    start integer := 1;
    envelope_size integer;
    total_size integer;
    new_id bigint;
BEGIN
    INSERT INTO {schema}.celeriac_receipts VALUES ((request->>'receipt')::uuid, moment + 86400) ON CONFLICT DO NOTHING;
    IF NOT FOUND THEN
        RETURN jsonb_build_object('lengths', lengths);
    END IF;
    IF request->>'confirmed' IS NOT NULL THEN
        DELETE FROM {schema}.celeriac_receipts WHERE key = (request->>'confirmed')::uuid;
    END IF;
    IF request ? 'transient' THEN
        PERFORM set_config('synchronous_commit', 'off', true);
    END IF;
    IF request ? 'limits' THEN
        FOR name, item IN SELECT * FROM jsonb_each(request->'limits') LOOP
            -- Senders that count take turns until they commit ("CelQ" in ASCII).
            PERFORM pg_advisory_xact_lock(1130720337, hashtext('{schema}' || name));
            lengths := lengths || jsonb_build_object(
                name, {schema}.celeriac_length(name, (item->>'max_length')::bigint, item->'position')
            );
            IF (lengths->name->>'length')::bigint + (item->>'adds')::bigint > (item->>'max_length')::bigint THEN
                DELETE FROM {schema}.celeriac_receipts WHERE key = (request->>'receipt')::uuid;
                RETURN jsonb_build_object('lengths', lengths, 'full', name);
            END IF;
        END LOOP;
    END IF;
    FOR number IN 0 .. jsonb_array_length(request->'messages') - 1 LOOP
        -- Two `->` operators would copy the whole array for each message.
        item := request #> ARRAY['messages', number::text];
        envelope_size := (item->>'envelope_size')::integer;
        total_size := envelope_size + coalesce((item->>'body_size')::integer, 0);
        start := start + total_size;
        IF item ? 'once' THEN
            INSERT INTO {schema}.celeriac_receipts VALUES ((item->>'once')::uuid, moment + (item->>'once_s')::float8)
                ON CONFLICT DO NOTHING;
            CONTINUE WHEN NOT FOUND;
        END IF;
        INSERT INTO {schema}.celeriac_messages
            (sent, queue, priority, lane, size, due, expires, task_id, task, deferred_by, first_sent)
        VALUES (
            moment, item->>'queue', (item->>'priority')::integer, (item->>'priority')::integer * 3, total_size,
            CASE WHEN (item->>'due')::float8 > moment THEN (item->>'due')::float8 END,
            moment + least(
                (item->>'ttl_s')::float8,
                (SELECT q.message_ttl_s FROM {schema}.celeriac_queues AS q WHERE q.name = item->>'queue')
            ),
            item->>'task_id', item->>'task', item->>'deferred_by', (item->>'first_sent')::float8
        ) RETURNING id INTO new_id;
        INSERT INTO {schema}.celeriac_payloads VALUES (
            new_id, item ? 'is_text', substr(content, start - total_size, envelope_size),
            substr(content, start - total_size + envelope_size, (item->>'body_size')::integer)
        );
    END LOOP;
    RETURN jsonb_build_object('lengths', lengths);
END $$;

-- Delete messages, and return how many were still held. `held` maps each claim to an array literal of ids.
CREATE FUNCTION {schema}.celeriac_ack(held jsonb) RETURNS integer {function} AS $$
DECLARE
    token bigint;
    ids bigint[];
    removed integer := 0;
BEGIN
    FOR token, ids IN SELECT key::bigint, value::bigint[] FROM jsonb_each_text(held) LOOP
        WITH gone AS (DELETE FROM {schema}.celeriac_messages WHERE id = ANY(ids) AND claim = token RETURNING id)
        SELECT ARRAY(SELECT id FROM gone) INTO ids;
        DELETE FROM {schema}.celeriac_payloads WHERE id = ANY(ids);
        removed := removed + cardinality(ids);
    END LOOP;
    RETURN removed;
END $$;

-- Requeue messages ahead of the others of their priority, and return their queues. `held` is as for celeriac_ack.
CREATE FUNCTION {schema}.celeriac_requeue(held jsonb, was_delivered boolean, crashes integer)
RETURNS SETOF text {function} AS $$
DECLARE
    token bigint;
    ids bigint[];
BEGIN
    FOR token, ids IN SELECT key::bigint, value::bigint[] FROM jsonb_each_text(held) LOOP
        RETURN QUERY UPDATE {schema}.celeriac_messages
        SET owner = NULL, claim = NULL, txid = DEFAULT, lane = priority * 3 + 2,
            redelivered = redelivered OR was_delivered, deliveries = deliveries + crashes
        WHERE id = ANY(ids) AND claim = token RETURNING queue;
    END LOOP;
END $$;

-- Apply acknowledgements, make due messages ready, and claim a batch. The last row has only the summary.
--
-- Messages of the queues in `no_ack` are deleted instead of claimed. A batch ends once it has reached 4 MiB.
CREATE FUNCTION {schema}.celeriac_fetch(request jsonb) RETURNS TABLE (
    id bigint, queue text, priority integer, deliveries integer, redelivered boolean, sent float8, task_id text,
    task text, envelope bytea, body bytea, is_text boolean, summary jsonb
) {function} AS $$
DECLARE
    moment float8 := date_part('epoch', clock_timestamp());
    consumer bigint := request->>'consumer';
    queues text[] := ARRAY(SELECT jsonb_array_elements_text(request->'queues'));
    due_from float8 := coalesce((request->>'due_from')::float8, '-infinity');
    capacity integer := request->>'capacity';
    bytes_left bigint := 4194304;
    removed integer := 0;
    is_leased boolean;
    is_acked boolean;
    is_requeued boolean;
    next_due float8;
    queue_due float8;
    place jsonb;
    head jsonb;
    name text;
    wanted integer;
    ids bigint[];
    sizes integer[];
BEGIN
    IF request ? 'acks' THEN
        removed := {schema}.celeriac_ack(request->'acks');
    END IF;
    FOREACH name IN ARRAY queues LOOP
        FOR attempt IN 1 .. 2 LOOP
            SELECT m.due INTO queue_due FROM {schema}.celeriac_messages AS m
                WHERE m.queue = name AND m.due >= due_from ORDER BY m.due LIMIT 1;
            EXIT WHEN attempt = 2 OR queue_due IS NULL OR queue_due > moment;
            UPDATE {schema}.celeriac_messages AS m SET due = NULL, txid = DEFAULT, lane = m.priority * 3 + 1
            WHERE m.id = ANY(ARRAY(
                SELECT d.id FROM {schema}.celeriac_messages AS d
                WHERE d.queue = name AND d.due BETWEEN queue_due AND moment
                ORDER BY d.due LIMIT 1000 FOR UPDATE SKIP LOCKED
            ));
        END LOOP;
        next_due := least(next_due, queue_due);
    END LOOP;
    place := {schema}.celeriac_position(queues, request->'position');
    FOREACH name IN ARRAY queues LOOP
        is_acked := NOT request->'no_ack' ? name;
        wanted := CASE WHEN is_acked THEN least(capacity, (request->>'per_queue')::integer)
            ELSE (request->>'no_ack_capacity')::integer END;
        FOR current_lane IN REVERSE 29 .. 0 LOOP
            head := place->'heads'->(current_lane || ' ' || name);
            CONTINUE WHEN head IS NULL OR wanted <= 0 OR bytes_left <= 0;
            IF is_acked AND is_leased IS NULL THEN
                -- The lock keeps the lease from being reaped before this claim is visible.
                PERFORM FROM {schema}.celeriac_consumers AS c WHERE c.id = consumer FOR KEY SHARE SKIP LOCKED;
                is_leased := FOUND;
            END IF;
            EXIT WHEN is_acked AND NOT is_leased;
            is_requeued := current_lane % 3 = 2;
            IF is_requeued THEN
                -- Requeued messages are few, so they can be sorted back into the order in which they were sent.
                SELECT array_agg(locked.id), array_agg(locked.size) INTO ids, sizes FROM (
                    SELECT m.id, m.size FROM {schema}.celeriac_messages AS m WHERE m.id = ANY(ARRAY(
                        SELECT r.id FROM {schema}.celeriac_messages AS r
                        WHERE r.queue = name AND r.lane = current_lane AND r.owner IS NULL AND r.due IS NULL
                            AND (r.txid, r.id) >= ((head->>0)::bigint, (head->>1)::bigint)
                            AND (r.expires IS NULL OR r.expires > moment)
                        ORDER BY r.txid, r.id LIMIT 2000
                    )) AND m.claim IS NULL AND m.due IS NULL ORDER BY m.id LIMIT wanted FOR UPDATE SKIP LOCKED
                ) AS locked;
            ELSE
                SELECT array_agg(locked.id), array_agg(locked.size) INTO ids, sizes FROM (
                    SELECT m.id, m.size FROM {schema}.celeriac_messages AS m
                    WHERE m.queue = name AND m.lane = current_lane AND m.owner IS NULL AND m.due IS NULL
                        AND (m.txid, m.id) >= ((head->>0)::bigint, (head->>1)::bigint)
                        AND (m.expires IS NULL OR m.expires > moment)
                    ORDER BY m.txid, m.id LIMIT wanted FOR UPDATE SKIP LOCKED
                ) AS locked;
            END IF;
            CONTINUE WHEN ids IS NULL;
            FOR number IN 1 .. cardinality(ids) LOOP
                bytes_left := bytes_left - sizes[number];
                IF bytes_left <= 0 THEN
                    ids := ids[1:number];
                    EXIT;
                END IF;
            END LOOP;
            RETURN QUERY WITH claimed AS (
                UPDATE {schema}.celeriac_messages AS m SET owner = consumer, claim = (request->>'claim')::bigint,
                    started = (request->>'presume_started')::boolean AND NOT m.redelivered
                WHERE m.id = ANY(ids) RETURNING m.*
            )
            SELECT m.id, m.queue, m.priority, m.deliveries, m.redelivered, m.sent, m.task_id, m.task,
                p.envelope, p.body, p.is_text, NULL::jsonb
            FROM claimed AS m
            LEFT JOIN LATERAL (SELECT * FROM {schema}.celeriac_payloads AS p WHERE p.id = m.id LIMIT 1) AS p ON true
            ORDER BY CASE WHEN is_requeued THEN 0 ELSE m.txid END, m.id;
            wanted := wanted - cardinality(ids);
            IF is_acked THEN
                capacity := capacity - cardinality(ids);
            ELSE
                PERFORM {schema}.celeriac_ack(jsonb_build_object(request->>'claim', ids::text));
            END IF;
        END LOOP;
    END LOOP;
    summary := jsonb_build_object(
        'position', place, 'removed', removed, 'is_leased', is_leased IS NOT FALSE, 'due_in_s', next_due - moment,
        'due_from', least(next_due, moment - 1)
    );
    RETURN NEXT;
END $$;

-- Delete up to `at_most` ready or delayed messages of a queue, and return their number.
CREATE FUNCTION {schema}.celeriac_purge(name text, at_most integer) RETURNS integer {function} AS $$
DECLARE
    ids bigint[] := ARRAY(SELECT id FROM {schema}.celeriac_waiting WHERE queue = name LIMIT at_most);
BEGIN
    WITH gone AS (
        DELETE FROM {schema}.celeriac_messages WHERE id = ANY(ids) AND claim IS NULL RETURNING id
    ) SELECT ARRAY(SELECT id FROM gone) INTO ids;
    DELETE FROM {schema}.celeriac_payloads WHERE id = ANY(ids);
    RETURN cardinality(ids);
END $$;

CREATE FUNCTION {schema}.celeriac_delete_queue(doomed text) RETURNS void {function} AS $$
BEGIN
    DELETE FROM {schema}.celeriac_queues WHERE name = doomed;
    DELETE FROM {schema}.celeriac_bindings WHERE queue = doomed;
    PERFORM {schema}.celeriac_purge(doomed, NULL);
END $$;

-- Delete the queues that have lost their last consumer, or start their expiry, depending on their declarations.
CREATE FUNCTION {schema}.celeriac_leave_queues(names text[]) RETURNS void {function} AS $$
BEGIN
    UPDATE {schema}.celeriac_queues SET used = DEFAULT WHERE name = ANY(names) AND unused_ttl_s IS NOT NULL;
    PERFORM {schema}.celeriac_delete_queue(q.name) FROM {schema}.celeriac_queues AS q
    WHERE q.name = ANY(names) AND q.auto_delete
        AND NOT EXISTS (SELECT FROM {schema}.celeriac_consumers AS c WHERE q.name = ANY(c.queues));
END $$;

-- End a lease, requeue its messages and return their queues.
CREATE FUNCTION {schema}.celeriac_release(consumer bigint, has_crashed boolean) RETURNS SETOF text {function} AS $$
DECLARE
    names text[];
BEGIN
    DELETE FROM {schema}.celeriac_consumers WHERE id = consumer RETURNING queues INTO names;
    RETURN QUERY UPDATE {schema}.celeriac_messages
    SET owner = NULL, claim = NULL, txid = DEFAULT, lane = priority * 3 + 2,
        redelivered = true, deliveries = deliveries + (has_crashed AND started)::integer
    WHERE owner = consumer RETURNING queue;
    PERFORM {schema}.celeriac_leave_queues(names);
END $$;

-- Renew a lease and reap the expired ones. The reply has no `lease_s` if this lease was reaped.
--
-- `lost_claims` are fetches whose replies never arrived. Their messages are requeued.
CREATE FUNCTION {schema}.celeriac_renew(consumer bigint, now_running bigint[], lost_claims bigint[])
RETURNS jsonb {function} AS $$
DECLARE
    moment float8 := date_part('epoch', clock_timestamp());
    outage float8 := {outage};  -- a share of the lease
    last_renewal float8;
    first_expiry float8;
    shortest_lease_s float8;
    lowest_id bigint;
    own_lease_s float8;
    dead record;
    names text[];
    requeued text[];
    reaped jsonb := jsonb_build_array();
BEGIN
    SELECT max(renewed), min(expires), min(lease_s), min(id)
    INTO last_renewal, first_expiry, shortest_lease_s, lowest_id FROM {schema}.celeriac_consumers;
    UPDATE {schema}.celeriac_consumers
    SET renewed = moment, expires = moment + lease_s, running = coalesce(now_running, running)
    WHERE id = consumer RETURNING lease_s INTO own_lease_s;
    -- No consumer can renew during an outage. A period without renewals therefore uses up at most `outage` of each
    -- lease: live consumers have time to reconnect, and the leases of dead ones still expire.
    IF moment - last_renewal > shortest_lease_s * outage THEN
        UPDATE {schema}.celeriac_consumers
        SET expires = least(expires + moment - last_renewal - lease_s * outage, moment + lease_s), renewed = moment
        WHERE id = ANY(ARRAY(
            SELECT id FROM {schema}.celeriac_consumers
            WHERE renewed <= last_renewal AND moment - last_renewal > lease_s * outage FOR NO KEY UPDATE SKIP LOCKED
        ));
    END IF;
    WITH lost AS (
        UPDATE {schema}.celeriac_messages SET owner = NULL, claim = NULL, txid = DEFAULT, lane = priority * 3 + 2
        WHERE owner = consumer AND claim = ANY(lost_claims) RETURNING queue
    ) SELECT ARRAY(SELECT queue FROM lost) INTO requeued;
    FOR dead IN
        SELECT id, name FROM {schema}.celeriac_consumers WHERE first_expiry < moment AND expires < moment
        FOR UPDATE SKIP LOCKED
    LOOP
        names := ARRAY(SELECT {schema}.celeriac_release(dead.id, true));
        reaped := reaped || jsonb_build_array(jsonb_build_array(dead.name, cardinality(names)));
        requeued := requeued || names;
    END LOOP;
    RETURN jsonb_build_object(
        'lease_s', own_lease_s, 'sweeps', lowest_id = consumer, 'reaped', reaped,
        'requeued', ARRAY(SELECT DISTINCT unnest(requeued))
    );
END $$;

-- Delete some expired messages, receipts and queues, and return whether more may remain.
CREATE FUNCTION {schema}.celeriac_sweep() RETURNS boolean {function} AS $$
DECLARE
    moment float8 := date_part('epoch', clock_timestamp());
    ids bigint[] := ARRAY(
        SELECT id FROM {schema}.celeriac_messages WHERE expires <= moment AND claim IS NULL
        ORDER BY expires LIMIT 5000 FOR UPDATE SKIP LOCKED
    );
    keys uuid[] := ARRAY(
        SELECT key FROM {schema}.celeriac_receipts WHERE expires <= moment
        ORDER BY expires LIMIT 5000 FOR UPDATE SKIP LOCKED
    );
BEGIN
    DELETE FROM {schema}.celeriac_messages WHERE id = ANY(ids);
    DELETE FROM {schema}.celeriac_payloads WHERE id = ANY(ids);
    DELETE FROM {schema}.celeriac_receipts WHERE key = ANY(keys);
    PERFORM {schema}.celeriac_delete_queue(unused.name) FROM (
        SELECT q.name FROM {schema}.celeriac_queues AS q WHERE q.used + q.unused_ttl_s < moment
            AND NOT EXISTS (SELECT FROM {schema}.celeriac_consumers AS c WHERE q.name = ANY(c.queues))
        FOR UPDATE SKIP LOCKED
    ) AS unused;
    RETURN greatest(cardinality(ids), cardinality(keys)) = 5000;
END $$;
