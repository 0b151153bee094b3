"""The tables and server-side functions of `PostgresStore`.

A host can pause at any moment, and its row locks must not outlast its lease. PostgreSQL times out a session that is
idle in a transaction, but not one that waits to send a result, or for the second half of an extended query. So all work
under row locks is one statement, which is the last of its transaction and whose result fits into the socket buffers.

A large state is therefore read after its load has committed. `tcp_user_timeout` would not cover Unix sockets.

`forget_unused` keeps the highest fencing token and version of each hash position, so that former owners stay rejected
after a row is removed. One token for the namespace would reject the owners of slots that have not moved.
"""

from callboard.core.state.slot_records import UNFENCED
from callboard.host.stores.base import ALARM, MESSAGE_PREFIX, MESSAGES_PER_ACTOR_MAX, REMINDERS_PER_ACTOR_MAX
from callboard.host.stores.entries import TOTAL_BYTES_MAX
from callboard.host.stores.fencing import TOKEN_REQUIRED
from callboard.host.stores.rows.receipts import RESERVED_END, RESERVED_FIRST

FORMAT = 1
"""The format version of new stores. Existing stores keep theirs, so that older hosts can still use them."""
REVISION = 7
"""Raise this with each change to a function. Older hosts will call the new functions, so keep them compatible."""
PLANNER_SETTINGS = {"enable_seqscan": "off", "jit": "off"}
"""Sessions cache their plans, so a scan that suited a small table would stay while the table grows. A scan that cannot
be avoided now looks so expensive that it would be JIT-compiled."""
_USE_INDEXES = " ".join(f"SET {name} = {value}" for name, value in PLANNER_SETTINGS.items())
"""For functions that run in the application's sessions."""
_INLINE_BYTES_MAX = 16 * 1024
"""How much state and reminder data a batch returns while it holds row locks."""
TOO_MANY_REMINDERS = "CB001"
MISSING_MESSAGE = "CB002"
"""The SQLSTATEs of `callboard_batch`."""
_BATCH_LOCK_TIMEOUT_MS = 10
"""Bounds the waits that SKIP LOCKED cannot avoid, such as for a row that another transaction is inserting."""
_LOADED_BYTES_MAX = 8 * 1024 * 1024
"""Once a batch has loaded this much state, its remaining loads wait for the next one."""
COMMIT_DURABLY = (
    "set_config('synchronous_commit', coalesce(nullif(current_setting('synchronous_commit'), 'off'), 'on'), true)"
)
"""Replaces `off`, under which a crash loses acknowledged commits, and keeps any other level. Each transaction evaluates
this, because a reload can change the default in either direction, and a pooler does not keep session settings."""
NOW_MS = "floor(date_part('epoch', statement_timestamp()) * 1000)::bigint"
_ACTOR = "(a.namespace, a.type, a.id) = (request.namespace, request.type, request.id)"
_READ_ACTOR = f"SELECT a.fence, a.version INTO fence, version FROM callboard_actor a WHERE {_ACTOR}"  # noqa: S608
_POSITION = "(r.namespace, r.type, r.position) = (request.namespace, request.type, request.position)"
_REMINDERS = f"callboard_reminder r WHERE {_POSITION} AND r.id = request.id"
_ENTRIES = "callboard_entry e WHERE (e.namespace, e.type, e.id) = (request.namespace, request.type, request.id)"
_READ_PAGE = f"""SELECT array_agg(key) FILTER (WHERE total <= {TOTAL_BYTES_MAX}),
                    array_agg(value) FILTER (WHERE total <= {TOTAL_BYTES_MAX}), coalesce(max(total), 0)
                INTO keys, contents, size FROM (
                    SELECT key, value, sum(length(value)) OVER () AS total FROM (
                        SELECT e.key, e.value FROM {_ENTRIES} AND e.key >= request.first AND e.key < request.stop
                            AND e.key <> ALL (request.skipped) ORDER BY e.key {{}} LIMIT request.count
                    ) page
                ) measured"""  # noqa: S608
"""`length` does not fetch a large value, so a page that is too large costs no memory."""
_IS_RECEIPT = f"(e.key >= '{RESERVED_FIRST.decode()}' AND e.key < '{RESERVED_END.decode()}')"
_IS_MESSAGE = f"starts_with(r.name, '{MESSAGE_PREFIX}')"
_CHANGED_REMINDER = f"{_POSITION} AND (r.id, r.name, r.token) = (request.id, change.name, coalesce(if_token, r.token))"
_REMINDER_FIELDS = "json_build_array(r.due_ms, r.period_ms, r.token, r.schedule, r.attempts, r.unfinished, r.set_ms)"
_SUPPRESSED = (
    "RAISE EXCEPTION '%/%/%: a write affected 0 rows instead of 1, and was rolled back', "
    "request.namespace, request.type, request.id"
)
_BATCH_FUNCTIONS = f"""
CREATE OR REPLACE FUNCTION callboard_change_reminders(request RECORD) RETURNS BOOLEAN LANGUAGE plpgsql AS $$
DECLARE fields JSON; change callboard_reminder; if_token TEXT; changed BOOLEAN := false; added BOOLEAN := false;
BEGIN
    FOREACH fields IN ARRAY request.changes LOOP
        change := json_populate_record(NULL::callboard_reminder, fields);
        if_token := fields ->> 'if_token';
        IF change.token IS NULL THEN
            DELETE FROM callboard_reminder r WHERE {_CHANGED_REMINDER};
        ELSE
            UPDATE callboard_reminder r
                SET due_ms = change.due_ms, period_ms = change.period_ms, payload = change.payload,
                    token = change.token, schedule = change.schedule, attempts = change.attempts,
                    unfinished = change.unfinished, set_ms = change.set_ms
                WHERE {_CHANGED_REMINDER};
        END IF;
        IF NOT FOUND THEN
            PERFORM FROM callboard_reminder r WHERE {_CHANGED_REMINDER};
            IF FOUND THEN {_SUPPRESSED}; END IF;
            CONTINUE WHEN change.token IS NULL OR if_token IS NOT NULL;
            INSERT INTO callboard_reminder (
                namespace, type, position, id, name,
                due_ms, period_ms, payload, token, schedule, attempts, unfinished, set_ms
            ) VALUES (
                request.namespace, request.type, request.position, request.id, change.name,
                change.due_ms, change.period_ms, change.payload, change.token, change.schedule,
                change.attempts, change.unfinished, change.set_ms
            );
            IF NOT FOUND THEN {_SUPPRESSED}; END IF;
            added := added OR NOT starts_with(change.name, '{MESSAGE_PREFIX}');
        END IF;
        changed := true;
    END LOOP;
    IF added THEN
        IF (SELECT count(*) FROM {_REMINDERS} AND NOT {_IS_MESSAGE}) > {REMINDERS_PER_ACTOR_MAX} THEN
            RAISE EXCEPTION 'too many reminders' USING ERRCODE = '{TOO_MANY_REMINDERS}';
        END IF;
    END IF;
    RETURN changed;
END $$;
CREATE OR REPLACE FUNCTION callboard_batch(requests JSON, states BYTEA, waits BOOLEAN)
RETURNS TABLE (outcome TEXT, fence BIGINT, floor BIGINT, version BIGINT, value BYTEA, reminder JSON)
LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    request RECORD; stored BOOLEAN; raises BOOLEAN; state BYTEA; floor_namespace TEXT; ignored TEXT;
    entry_start INTEGER; state_start INTEGER := 1; loaded_bytes INTEGER := 0; last_used_ms BIGINT; size INTEGER;
    message callboard_reminder;
BEGIN
    PERFORM {COMMIT_DURABLY};
    IF NOT waits THEN
        ignored := set_config('lock_timeout', '{_BATCH_LOCK_TIMEOUT_MS}', true);
    END IF;
    FOR request IN SELECT * FROM json_to_recordset(requests) AS (
        kind TEXT, namespace TEXT, type TEXT, id TEXT, position INTEGER, fence BIGINT,
        expected BIGINT, state_bytes INTEGER, name TEXT, changes JSON[],
        delivered callboard_reminder, added_messages INTEGER, entry_keys BYTEA[], entry_bytes INTEGER[],
        all_delivered callboard_reminder[]
    ) LOOP
        state := substr(states, state_start, request.state_bytes);
        state_start := state_start + coalesce(request.state_bytes, 0);
        IF request.entry_bytes IS NOT NULL THEN
            entry_start := state_start;
            FOREACH size IN ARRAY request.entry_bytes LOOP state_start := state_start + coalesce(size, 0); END LOOP;
        END IF;
        outcome := 'done'; value := NULL; reminder := NULL;
        <<access>> BEGIN
            -- Without the sender's row lock, so that attempts and the sender's turns do not wait for each other.
            IF request.kind = 'update_message' THEN PERFORM callboard_change_reminders(request); EXIT access; END IF;

            -- 1. Find the row. Lock it, unless this is a load that leaves the fence unchanged.
            IF request.kind = 'load' THEN
                IF loaded_bytes > {_LOADED_BYTES_MAX} THEN outcome := 'retry'; EXIT access; END IF;
                SELECT a.fence, a.version, a.value, a.used_ms INTO fence, version, value, last_used_ms
                    FROM callboard_actor a WHERE {_ACTOR};
            END IF;
            IF request.kind <> 'load' OR (FOUND AND request.fence NOT IN (0, fence)) THEN
                value := NULL;
                IF waits THEN {_READ_ACTOR} FOR UPDATE;
                ELSE {_READ_ACTOR} FOR UPDATE SKIP LOCKED;
                END IF;
                IF NOT FOUND THEN
                    PERFORM FROM callboard_actor a WHERE {_ACTOR};
                    IF FOUND THEN outcome := 'locked'; EXIT access; END IF;
                ELSIF request.kind = 'load' THEN
                    SELECT a.value INTO value FROM callboard_actor a WHERE {_ACTOR};
                END IF;
            END IF;
            stored := FOUND;

            -- 2. Check fence and version. A fence of another generation may come from a takeover during this batch.
            IF floor_namespace IS DISTINCT FROM request.namespace OR (fence <> 0 AND fence >> 32 <> floor >> 32) THEN
                floor := callboard_floor_of(request.namespace);
                floor_namespace := request.namespace;
            END IF;
            raises := request.fence NOT IN (0, coalesce(fence, 0));
            IF NOT stored OR (raises AND fence = 0) THEN
                SELECT coalesce(max(r.fence) FILTER (WHERE r.generation = request.fence >> 32), 0),
                        coalesce(callboard_batch.version, max(r.version), 0)
                    INTO fence, version FROM callboard_forgotten r WHERE {_POSITION};
            END IF;
            IF request.fence <> 0 AND (
                request.fence >> 32 <> floor >> 32 OR (request.fence >> 32 = fence >> 32 AND request.fence < fence)
            ) THEN outcome := 'stale'; EXIT access; END IF;
            IF request.fence = 0 AND (request.expected IS NOT NULL OR request.changes[1] ->> 'token' IS NOT NULL) THEN
                IF callboard_requires_token(request.namespace) THEN outcome := 'stale'; EXIT access; END IF;
            END IF;
            IF request.expected <> version THEN outcome := 'conflict'; EXIT access; END IF;
            IF request.added_messages > 0 THEN
                PERFORM FROM {_REMINDERS} AND {_IS_MESSAGE} AND r.name <> '{ALARM}'
                    HAVING count(*) + request.added_messages > {MESSAGES_PER_ACTOR_MAX};
                IF FOUND THEN outcome := 'full'; EXIT access; END IF;
            END IF;

            -- 3. Write the row.
            IF stored AND (raises OR request.expected IS NOT NULL) THEN
                UPDATE callboard_actor a
                    SET value = CASE WHEN request.kind <> 'delete' THEN coalesce(state, a.value) END,
                        version = coalesce(request.expected + 1, a.version),
                        fence = CASE WHEN raises THEN request.fence ELSE a.fence END, used_ms = DEFAULT
                    WHERE {_ACTOR};
                IF NOT FOUND THEN {_SUPPRESSED}; END IF;
            ELSIF NOT stored AND (raises OR request.kind NOT IN ('load', 'load_reminder')) THEN
                INSERT INTO callboard_actor (namespace, type, id, value, version, fence) VALUES (
                    request.namespace, request.type, request.id,
                    state, coalesce(request.expected + 1, version), request.fence
                ) ON CONFLICT DO NOTHING;
                IF NOT FOUND THEN
                    PERFORM FROM callboard_actor a WHERE {_ACTOR};
                    IF NOT FOUND THEN {_SUPPRESSED}; END IF;
                    outcome := 'retry'; EXIT access;
                END IF;
            ELSIF request.kind = 'load' AND request.fence <> 0 AND value IS NULL
                    AND last_used_ms < {NOW_MS} - 1000 THEN
                PERFORM FROM callboard_actor a WHERE {_ACTOR} FOR UPDATE SKIP LOCKED;
                IF FOUND THEN UPDATE callboard_actor a SET used_ms = DEFAULT WHERE {_ACTOR}; END IF;
            END IF;

            -- 4. The messages that this commit applies. No other write touches the rows of another actor.
            IF (request.delivered).name IS NOT NULL THEN
                FOREACH message IN ARRAY coalesce(request.all_delivered, ARRAY[request.delivered]) LOOP
                    DELETE FROM callboard_reminder r WHERE (r.namespace, r.type, r.position, r.id, r.name, r.token) = (
                        request.namespace, message.type, message.position, message.id, message.name, message.token
                    );
                    IF NOT FOUND THEN RAISE EXCEPTION 'no such message' USING ERRCODE = '{MISSING_MESSAGE}'; END IF;
                END LOOP;
            END IF;

            -- 5. Reminders and new messages. The actor's row lock protects them.
            IF request.changes IS NOT NULL THEN
                IF NOT callboard_change_reminders(request) THEN outcome := 'unchanged'; END IF;
            ELSIF request.kind = 'load_reminder' THEN
                SELECT r.payload, {_REMINDER_FIELDS}
                    INTO value, reminder FROM {_REMINDERS} AND r.name = request.name;
            END IF;
            IF request.kind = 'delete' THEN
                DELETE FROM {_REMINDERS} AND NOT {_IS_MESSAGE};
                PERFORM FROM {_REMINDERS} AND NOT {_IS_MESSAGE};
                IF FOUND THEN {_SUPPRESSED}; END IF;
            END IF;

            -- 6. Entries, under the same lock. The deletions of hosts that know no entries come here too.
            IF request.kind = 'delete' THEN
                -- As two ranges of the index, so that the reserved entries between them are not visited.
                DELETE FROM {_ENTRIES} AND e.key < '{RESERVED_FIRST.decode()}';
                DELETE FROM {_ENTRIES} AND e.key >= '{RESERVED_END.decode()}';
            END IF;
            IF request.entry_keys IS NOT NULL THEN
                FOR n IN 1 .. cardinality(request.entry_keys) LOOP
                    size := request.entry_bytes[n];
                    IF size IS NULL THEN
                        DELETE FROM {_ENTRIES} AND e.key = request.entry_keys[n];
                        CONTINUE;
                    END IF;
                    INSERT INTO callboard_entry VALUES (
                        request.namespace, request.type, request.id,
                        request.entry_keys[n], substr(states, entry_start, size)
                    ) ON CONFLICT ON CONSTRAINT callboard_entry_pkey DO UPDATE SET value = excluded.value;
                    IF NOT FOUND THEN {_SUPPRESSED}; END IF;
                    entry_start := entry_start + size;
                END LOOP;
            END IF;
        END;
        IF value IS NOT NULL THEN
            size := length(value) + coalesce(octet_length(reminder::text), 0);
            IF outcome <> 'done' THEN
                value := NULL;
            ELSIF loaded_bytes + size > {_INLINE_BYTES_MAX} THEN
                outcome := 'deferred'; value := NULL; reminder := NULL;
            ELSE
                loaded_bytes := loaded_bytes + size;
            END IF;
        END IF;
        RETURN NEXT;
    END LOOP;
END $$;
CREATE OR REPLACE FUNCTION callboard_read_entries(requests JSON)
RETURNS TABLE (outcome TEXT, version BIGINT, keys BYTEA[], contents BYTEA[])
LANGUAGE plpgsql STABLE SET plan_cache_mode = force_generic_plan SET enable_sort = off AS $$
DECLARE request RECORD; size BIGINT; loaded_bytes BIGINT := 0;
BEGIN
    -- STABLE, so that a version and its entries come from one snapshot.
    FOR request IN SELECT * FROM json_to_recordset(requests) AS (
        namespace TEXT, type TEXT, id TEXT, position INTEGER,
        first BYTEA, stop BYTEA, count INTEGER, backward BOOLEAN, skipped BYTEA[]
    ) LOOP
        outcome := 'deferred'; keys := NULL; contents := NULL;
        IF loaded_bytes <= {_LOADED_BYTES_MAX} THEN
            SELECT a.version INTO version FROM callboard_actor a WHERE {_ACTOR};
            IF NOT FOUND THEN
                SELECT coalesce(max(r.version), 0) INTO version FROM callboard_forgotten r WHERE {_POSITION};
            END IF;
            IF request.backward THEN {_READ_PAGE.format("DESC")};
            ELSE {_READ_PAGE.format("ASC")};
            END IF;
            outcome := CASE WHEN size > {TOTAL_BYTES_MAX} THEN 'full' ELSE 'done' END;
            loaded_bytes := loaded_bytes + size;
        END IF;
        RETURN NEXT;
    END LOOP;
END $$;
CREATE OR REPLACE FUNCTION callboard_read(requests JSON)
RETURNS TABLE (outcome TEXT, fence BIGINT, floor BIGINT, version BIGINT, value BYTEA, reminder JSON)
LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan AS $$
DECLARE request RECORD; loaded_bytes INTEGER := 0;
BEGIN
    FOR request IN SELECT * FROM json_to_recordset(requests) AS (
        kind TEXT, namespace TEXT, type TEXT, id TEXT, position INTEGER, fence BIGINT, name TEXT
    ) LOOP
        outcome := 'deferred'; value := NULL; reminder := NULL;
        IF loaded_bytes <= {_LOADED_BYTES_MAX} THEN
            IF request.kind = 'load' THEN
                SELECT a.fence, a.version, a.value INTO fence, version, value FROM callboard_actor a WHERE {_ACTOR};
            ELSE
                SELECT coalesce((SELECT a.fence FROM callboard_actor a WHERE {_ACTOR}), 0),
                        r.payload, {_REMINDER_FIELDS}
                    INTO fence, value, reminder FROM {_REMINDERS} AND r.name = request.name;
            END IF;
            outcome := CASE WHEN FOUND AND request.fence IN (0, fence) THEN 'done' ELSE 'retry' END;
            floor := callboard_floor_of(request.namespace);
            loaded_bytes := loaded_bytes + coalesce(length(value), 0);
        END IF;
        RETURN NEXT;
    END LOOP;
END $$;
"""  # noqa: S608
"""`callboard_batch` runs accesses in order, and returns a row for each with the fence and version that it found.

`states` is the concatenation of the new states and entries. The outcomes `stale`, `conflict`, `full`, `locked` and
`retry` change nothing. They are decided before the first write, so a batch needs no subtransactions, which slow down
the whole server when a transaction has more than 64.
`unchanged` is a success in which no reminder change took effect.

`deferred` is a load that has recorded its token, but whose result is too large to send under row locks. The host gets
it from `callboard_read`, which takes none."""
_UPDATE_FUNCTION = f"""
CREATE OR REPLACE FUNCTION callboard_update(actor_namespace TEXT, requests JSON, states BYTEA) RETURNS SETOF INTEGER
LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_memoize = off
    SET lock_timeout = {_BATCH_LOCK_TIMEOUT_MS} AS $$
DECLARE
    generation BIGINT := callboard_floor_of(actor_namespace) >> 32; numbers INTEGER[]; wanted BIGINT; written BIGINT;
BEGIN
    PERFORM {COMMIT_DURABLY};
    WITH updated AS (
        UPDATE callboard_actor a
        SET value = substr(states, request.start, request.size), version = request.expected + 1, used_ms = DEFAULT
        FROM json_to_recordset(requests) AS request (
            number INTEGER, type TEXT, id TEXT, fence BIGINT, expected BIGINT, start INTEGER, size INTEGER, puts INTEGER
        ), LATERAL (
            SELECT b.tableoid, b.ctid FROM callboard_actor b
            WHERE (b.namespace, b.type, b.id, b.version) = (actor_namespace, request.type, request.id, request.expected)
                AND CASE request.fence WHEN 0 THEN NOT (SELECT callboard_requires_token(actor_namespace))
                    ELSE b.fence = request.fence AND request.fence >> 32 = generation END
            FOR UPDATE SKIP LOCKED
        ) locked
        -- Joined by its key, a table that is still small could be read in full, by a plan that outlives its growth.
        WHERE a.tableoid = locked.tableoid AND a.ctid = locked.ctid
        RETURNING request.number, request.puts
    ) SELECT array_agg(number), sum(puts) INTO numbers, wanted FROM updated;
    IF wanted > 0 THEN
        INSERT INTO callboard_entry
        SELECT actor_namespace, request.type, request.id,
            substr(states, bounds[2 * n - 1], bounds[2 * n] - bounds[2 * n - 1]),
            substr(states, bounds[2 * n], bounds[2 * n + 1] - bounds[2 * n])
        FROM json_to_recordset(requests) AS request (
            number INTEGER, type TEXT, id TEXT, puts INTEGER, bounds INTEGER[]
        ), generate_series(1, request.puts) n
        WHERE request.number = ANY (numbers)
        ON CONFLICT ON CONSTRAINT callboard_entry_pkey DO UPDATE SET value = excluded.value;
        GET DIAGNOSTICS written = ROW_COUNT;
        IF written <> wanted THEN
            RAISE EXCEPTION 'a write of entries affected % rows instead of %, and was rolled back', written, wanted;
        END IF;
    END IF;
    RETURN QUERY SELECT unnest(numbers);
END $$;
"""  # noqa: S608
"""`callboard_update` replaces many states with one UPDATE, and returns the numbers of the requests that it applied. One
INSERT then puts the entries of those requests, such as the receipts of idempotent calls.

It writes a row only if it is unlocked and already has the request's version and token, so it neither waits for another
batch nor decides on an error. The host sends the other requests to `callboard_batch`, in a new transaction."""
UNAVAILABLE_FUNCTION = ("0A000", "3F000", "42501", "42883", "55000", "XX000")
"""SQLSTATEs of calling a function that is unsupported, in a missing schema, forbidden, missing, disabled or broken."""
_IS_UNAVAILABLE = " OR ".join(f"SQLSTATE '{each}'" for each in UNAVAILABLE_FUNCTION)
USES_START_TIME = "starts_with(callboard_history(), 'start ')"
_DEFINE_HISTORY = (
    "CREATE OR REPLACE FUNCTION callboard_history() RETURNS TEXT LANGUAGE plpgsql "
    "SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS"
)
HISTORY_FUNCTIONS = f"""
CREATE OR REPLACE FUNCTION callboard_system_id() RETURNS TEXT LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    -- IMMUTABLE, so that a session reads the control file once instead of at each commit.
    RETURN (pg_control_system()).system_identifier;
END $$;
BEGIN
    -- Replace the function before calling it, which checks its owner: another role may have created it.
    IF (SELECT strpos(prosrc, 'start_time') > 0 FROM pg_proc WHERE oid = to_regprocedure('callboard_history()')) THEN
        RAISE feature_not_supported;  -- keep the recorded choice
    END IF;
    EXECUTE format($define$ {_DEFINE_HISTORY} $$
    BEGIN
        RETURN %I.callboard_system_id() || '/' || left(pg_walfile_name(pg_current_wal_lsn()), 8);
    END $$ $define$, current_schema());
    PERFORM callboard_history();
EXCEPTION WHEN {_IS_UNAVAILABLE} THEN
    {_DEFINE_HISTORY} $$
    BEGIN
        -- As a number, because the text of a time depends on the session's time zone and date style.
        RETURN 'start ' || (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint;
    END $$;
END;
"""  # noqa: S608
"""`callboard_history` returns a value that changes whenever the database may have lost commits.

That is the system identifier plus the timeline, which changes when a standby is promoted. Where those cannot be read,
it is the server's start time, from then on. The function's body records the choice, and it runs as its owner, so all
hosts and roles get the same value."""
TABLES = f"""
CREATE TABLE IF NOT EXISTS callboard_store (
    id TEXT NOT NULL, format INTEGER NOT NULL, history TEXT NOT NULL DEFAULT callboard_history()
);
CREATE TABLE IF NOT EXISTS callboard_actor (
    namespace TEXT COLLATE "C" NOT NULL, type TEXT COLLATE "C" NOT NULL, id TEXT COLLATE "C" NOT NULL,
    value BYTEA, version BIGINT NOT NULL DEFAULT 0, fence BIGINT NOT NULL DEFAULT 0,
    used_ms BIGINT NOT NULL DEFAULT {NOW_MS},
    PRIMARY KEY (namespace, type, id)
);
CREATE TABLE IF NOT EXISTS callboard_reminder (
    namespace TEXT COLLATE "C" NOT NULL, type TEXT COLLATE "C" NOT NULL, position INTEGER NOT NULL,
    id TEXT COLLATE "C" NOT NULL, name TEXT COLLATE "C" NOT NULL,
    due_ms BIGINT NOT NULL, period_ms BIGINT, payload BYTEA NOT NULL, token TEXT NOT NULL,
    schedule TEXT, attempts INTEGER NOT NULL, unfinished INTEGER NOT NULL DEFAULT 0, set_ms BIGINT NOT NULL DEFAULT 0,
    PRIMARY KEY (namespace, type, position, id, name)
);
CREATE TABLE IF NOT EXISTS callboard_floor (
    namespace TEXT COLLATE "C" PRIMARY KEY, owner TEXT NOT NULL, fence BIGINT NOT NULL, lease_ms BIGINT NOT NULL,
    history TEXT NOT NULL DEFAULT callboard_history()
);
CREATE TABLE IF NOT EXISTS callboard_forgotten (
    namespace TEXT COLLATE "C" NOT NULL, type TEXT COLLATE "C" NOT NULL, position INTEGER NOT NULL,
    generation BIGINT NOT NULL, fence BIGINT NOT NULL, version BIGINT NOT NULL,
    PRIMARY KEY (namespace, type, position, generation)
);
"""
"""The tables of the first release. Later ones add only what older hosts can ignore (see `FORMAT`)."""
ADDED_TABLES = {
    "callboard_entry": """
CREATE TABLE IF NOT EXISTS callboard_entry (
    namespace TEXT COLLATE "C" NOT NULL, type TEXT COLLATE "C" NOT NULL, id TEXT COLLATE "C" NOT NULL,
    key BYTEA NOT NULL, value BYTEA NOT NULL, PRIMARY KEY (namespace, type, id, key)
);
""",
    "callboard_class": """
CREATE TABLE IF NOT EXISTS callboard_class (
    namespace TEXT COLLATE "C" NOT NULL, type TEXT COLLATE "C" NOT NULL, record BYTEA NOT NULL,
    PRIMARY KEY (namespace, type)
);
""",
    "callboard_progress": """
CREATE TABLE IF NOT EXISTS callboard_progress (namespace TEXT COLLATE "C" PRIMARY KEY, progress BIGINT NOT NULL);
""",
}
"""The tables that an existing store may lack."""
FUNCTIONS = f"""
CREATE OR REPLACE FUNCTION callboard_requires_token(actor_namespace TEXT) RETURNS BOOLEAN LANGUAGE plpgsql AS $$
BEGIN
    RETURN EXISTS (SELECT FROM callboard_floor WHERE namespace = actor_namespace AND strpos(owner, '{UNFENCED}') = 0);
END $$;
CREATE OR REPLACE FUNCTION callboard_floor_of(actor_namespace TEXT) RETURNS BIGINT LANGUAGE plpgsql AS $$
BEGIN
    RETURN coalesce(
        (SELECT CASE history WHEN callboard_history() THEN greatest(fence, 0) ELSE -1 END
            FROM callboard_floor WHERE namespace = actor_namespace),
        (SELECT CASE history WHEN callboard_history() THEN 0 ELSE -1 END FROM callboard_store)
    );
END $$;
CREATE OR REPLACE FUNCTION callboard_fence_check(
    actor_namespace TEXT, actor_type TEXT, actor_id TEXT, ours BIGINT, actor_position INTEGER
) RETURNS VOID LANGUAGE plpgsql {_USE_INDEXES} AS $$
DECLARE newest BIGINT; accepted BIGINT;
BEGIN
    PERFORM {COMMIT_DURABLY};
    -- Lock first: if forget_unused is removing the row, the insert must see what that leaves behind.
    SELECT fence INTO newest
        FROM callboard_actor WHERE namespace = actor_namespace AND type = actor_type AND id = actor_id FOR UPDATE;
    IF NOT FOUND THEN
        INSERT INTO callboard_actor AS a (namespace, type, id, version)
            SELECT actor_namespace, actor_type, actor_id, coalesce(max(version), 0)
            FROM callboard_forgotten WHERE (namespace, type, position) = (actor_namespace, actor_type, actor_position)
            ON CONFLICT (namespace, type, id) DO UPDATE SET fence = a.fence RETURNING fence INTO STRICT newest;
    END IF;
    IF newest = 0 THEN
        SELECT coalesce(max(fence), 0) INTO newest FROM callboard_forgotten
            WHERE (namespace, type, position, generation) = (actor_namespace, actor_type, actor_position, ours >> 32);
    END IF;
    IF ours = 0 AND callboard_requires_token(actor_namespace) THEN
        RAISE EXCEPTION '%/%/%: {TOKEN_REQUIRED}', actor_namespace, actor_type, actor_id;
    END IF;
    accepted := callboard_floor_of(actor_namespace);
    IF ours > 0 AND accepted < 0 THEN
        RAISE EXCEPTION '%/%/%: the database has failed over, and may have forgotten fences: hosts join again',
            actor_namespace, actor_type, actor_id;
    END IF;
    IF ours > 0 AND (ours >> 32 <> accepted >> 32 OR (ours >> 32 = newest >> 32 AND ours < newest)) THEN
        RAISE EXCEPTION '%/%/%: fence % is older than %: another host serves the actor now',
            actor_namespace, actor_type, actor_id, ours, greatest(newest, accepted);
    END IF;
    UPDATE callboard_actor SET fence = ours, used_ms = DEFAULT
        WHERE namespace = actor_namespace AND type = actor_type AND id = actor_id AND ours > 0;
END $$;
CREATE OR REPLACE FUNCTION callboard_forget(
    actor_namespace TEXT, types TEXT[], ids TEXT[], positions INTEGER[], after_ms BIGINT, OUT forgotten BIGINT
) LANGUAGE plpgsql AS $$
BEGIN
    -- Two statements: the second must see every reminder that was committed before the rows were locked.
    SELECT array_agg(page.type), array_agg(page.id), array_agg(page.position) INTO types, ids, positions
        FROM unnest(types, ids, positions) AS page (type, id, position), LATERAL (
            SELECT FROM callboard_actor a WHERE (a.namespace, a.type, a.id) = (actor_namespace, page.type, page.id)
                AND a.value IS NULL AND a.used_ms <= {NOW_MS} - after_ms FOR UPDATE SKIP LOCKED
        ) locked;
    WITH removed AS (
        DELETE FROM callboard_actor a USING unnest(types, ids, positions) AS unused (type, id, position)
        WHERE (a.namespace, a.type, a.id) = (actor_namespace, unused.type, unused.id) AND NOT EXISTS (
            SELECT FROM callboard_reminder r
            WHERE (r.namespace, r.type, r.position, r.id) = (actor_namespace, unused.type, unused.position, unused.id)
        ) AND NOT EXISTS (
            SELECT FROM callboard_entry e
            WHERE (e.namespace, e.type, e.id) = (actor_namespace, unused.type, unused.id) AND {_IS_RECEIPT}
        ) RETURNING a.type, unused.position, a.fence, a.version
    ), kept AS (
        INSERT INTO callboard_forgotten AS f (namespace, type, position, generation, fence, version)
        SELECT actor_namespace, type, position, fence >> 32, max(fence), max(version) FROM removed
            GROUP BY 2, 3, 4 ORDER BY 2, 3, 4
        ON CONFLICT (namespace, type, position, generation) DO UPDATE
            SET fence = greatest(f.fence, excluded.fence), version = greatest(f.version, excluded.version)
    ) SELECT count(*) INTO forgotten FROM removed;
END $$;
{_BATCH_FUNCTIONS}
{_UPDATE_FUNCTION}
"""  # noqa: S608
"""Replacing these locks no table, so it can happen while other hosts serve.

An ownership record (`callboard_floor`) is valid only in the history that wrote it. In any other, `callboard_floor_of`
returns -1, which matches no fencing token.

`callboard_forgotten` keeps, for each position, the highest token and version among the rows that `forget_unused`
removed. Actors at one position share a slot and therefore their tokens, so an actor without its own token inherits that
one.

`callboard_fence_check` writes its row even if the token is unchanged. Under REPEATABLE READ, this fails a newer host
that was waiting for the row. With only a lock, that host would continue without seeing the older host's last commit.
"""
