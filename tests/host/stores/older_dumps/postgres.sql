-- The PostgreSQL schema of commit eb4873f7, with the rows of sqlite.sql.
CREATE OR REPLACE FUNCTION callboard_history() RETURNS TEXT LANGUAGE plpgsql AS $$
BEGIN
    RETURN (pg_control_system()).system_identifier || '/' || left(pg_walfile_name(pg_current_wal_lsn()), 8);
END $$;
CREATE TABLE IF NOT EXISTS callboard_store (id TEXT NOT NULL, format INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS callboard_actor (
    namespace TEXT COLLATE "C" NOT NULL, type TEXT COLLATE "C" NOT NULL, id TEXT COLLATE "C" NOT NULL,
    value BYTEA, version BIGINT NOT NULL DEFAULT 0, fence BIGINT NOT NULL DEFAULT 0,
    PRIMARY KEY (namespace, type, id)
);
CREATE TABLE IF NOT EXISTS callboard_reminder (
    namespace TEXT COLLATE "C" NOT NULL, type TEXT COLLATE "C" NOT NULL, position INTEGER NOT NULL,
    id TEXT COLLATE "C" NOT NULL, name TEXT COLLATE "C" NOT NULL,
    due_ms BIGINT NOT NULL, period_ms BIGINT, payload BYTEA NOT NULL, token TEXT NOT NULL,
    schedule TEXT, attempts INTEGER NOT NULL,
    PRIMARY KEY (namespace, type, position, id, name)
);
CREATE TABLE IF NOT EXISTS callboard_floor (
    namespace TEXT COLLATE "C" PRIMARY KEY, owner TEXT NOT NULL, fence BIGINT NOT NULL, lease_ms BIGINT NOT NULL
);
ALTER TABLE callboard_reminder
    ADD IF NOT EXISTS unfinished INTEGER NOT NULL DEFAULT 0, ADD IF NOT EXISTS set_ms BIGINT NOT NULL DEFAULT 0;
ALTER TABLE callboard_store ADD IF NOT EXISTS history TEXT NOT NULL DEFAULT callboard_history();
ALTER TABLE callboard_floor ADD IF NOT EXISTS history TEXT NOT NULL DEFAULT callboard_history();
CREATE OR REPLACE FUNCTION callboard_floor_of(actor_namespace TEXT) RETURNS BIGINT LANGUAGE plpgsql AS $$
BEGIN
    RETURN coalesce(
        (SELECT CASE history WHEN callboard_history() THEN greatest(fence, 0) ELSE -1 END
            FROM callboard_floor WHERE namespace = actor_namespace),
        (SELECT CASE history WHEN callboard_history() THEN 0 ELSE -1 END FROM callboard_store)
    );
END $$;
CREATE OR REPLACE FUNCTION callboard_fence_check(actor_namespace TEXT, actor_type TEXT, actor_id TEXT, ours BIGINT)
RETURNS VOID LANGUAGE plpgsql AS $$
DECLARE newest BIGINT; accepted BIGINT;
BEGIN
    INSERT INTO callboard_actor (namespace, type, id) VALUES (actor_namespace, actor_type, actor_id)
        ON CONFLICT DO NOTHING;
    SELECT fence INTO newest
        FROM callboard_actor WHERE namespace = actor_namespace AND type = actor_type AND id = actor_id FOR UPDATE;
    accepted := callboard_floor_of(actor_namespace);
    IF ours > 0 AND accepted < 0 THEN
        RAISE EXCEPTION '%/%/%: the database has failed over, and may have forgotten fences: hosts join again',
            actor_namespace, actor_type, actor_id;
    END IF;
    IF ours > 0 AND (ours >> 32 <> accepted >> 32 OR (ours >> 32 = newest >> 32 AND ours < newest)) THEN
        RAISE EXCEPTION '%/%/%: fence % is older than %: another host serves the actor now',
            actor_namespace, actor_type, actor_id, ours, greatest(newest, accepted);
    END IF;
    UPDATE callboard_actor SET fence = ours
        WHERE namespace = actor_namespace AND type = actor_type AND id = actor_id AND ours > 0;
END $$;
CREATE OR REPLACE FUNCTION callboard_finish(
    actor_namespace TEXT, actor_type TEXT, actor_id TEXT, ours BIGINT,
    actor_position INTEGER, reminder TEXT, delivered TEXT, required INTEGER,
    next_due_ms BIGINT, next_set_ms BIGINT, next_token TEXT, next_period_ms BIGINT, next_schedule TEXT,
    next_payload BYTEA, state BYTEA, expected BIGINT
) RETURNS VOID LANGUAGE plpgsql AS $$
BEGIN
    PERFORM callboard_fence_check(actor_namespace, actor_type, actor_id, ours);
    IF next_token IS NULL THEN
        DELETE FROM callboard_reminder WHERE (namespace, type, position, id, name, token)
            = (actor_namespace, actor_type, actor_position, actor_id, reminder, delivered);
    ELSE
        UPDATE callboard_reminder
            SET due_ms = next_due_ms, set_ms = next_set_ms, token = next_token, attempts = 0, unfinished = 0,
                period_ms = next_period_ms, schedule = next_schedule, payload = next_payload
            WHERE (namespace, type, position, id, name, token)
                = (actor_namespace, actor_type, actor_position, actor_id, reminder, delivered);
    END IF;
    IF NOT FOUND AND required = 1 THEN
        RAISE EXCEPTION '%/%/%: reminder % was finished, cancelled or delivered anew meanwhile',
            actor_namespace, actor_type, actor_id, reminder;
    END IF;
    IF state IS NOT NULL THEN
        UPDATE callboard_actor SET value = state, version = version + 1
            WHERE (namespace, type, id, version) = (actor_namespace, actor_type, actor_id, expected);
        IF NOT FOUND THEN
            RAISE EXCEPTION '%/%/%: the state was saved meanwhile', actor_namespace, actor_type, actor_id;
        END IF;
    END IF;
END $$;
INSERT INTO "callboard_actor" VALUES('test','Cart','a','\xC1920181A374656102',1,1);
INSERT INTO "callboard_floor" VALUES('test','replica-1/1fcd4e39924b8b18/6',0,6000);
INSERT INTO "callboard_reminder" VALUES('test','Cart',40955,'a','expire',1700000060000,NULL,'\x6D696C6B','018deb7fe27af193',NULL,0,0,1700000000000);
INSERT INTO "callboard_store" VALUES('postgres-402f6488a2d09ca6',1);
