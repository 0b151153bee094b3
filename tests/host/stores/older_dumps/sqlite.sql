-- Dump of a store that commit eb4873f7 wrote.
BEGIN TRANSACTION;
CREATE TABLE callboard_actor (
    namespace TEXT NOT NULL, type TEXT NOT NULL, id TEXT NOT NULL,
    value BLOB, version INTEGER NOT NULL DEFAULT 0, fence INTEGER NOT NULL DEFAULT 0,
    PRIMARY KEY (namespace, type, id)
) WITHOUT ROWID;
INSERT INTO "callboard_actor" VALUES('test','Cart','a',X'C1920181A374656102',1,1);
CREATE TABLE callboard_floor (
    namespace TEXT PRIMARY KEY, owner TEXT NOT NULL, fence INTEGER NOT NULL, lease_ms INTEGER NOT NULL
) WITHOUT ROWID;
INSERT INTO "callboard_floor" VALUES('test','replica-1/1fcd4e39924b8b18/6',0,6000);
CREATE TABLE callboard_reminder (
    namespace TEXT NOT NULL, type TEXT NOT NULL, position INTEGER NOT NULL, id TEXT NOT NULL, name TEXT NOT NULL,
    due_ms INTEGER NOT NULL, period_ms INTEGER, payload BLOB NOT NULL, token TEXT NOT NULL, schedule TEXT,
    attempts INTEGER NOT NULL, unfinished INTEGER NOT NULL DEFAULT 0, set_ms INTEGER NOT NULL DEFAULT 0,
    PRIMARY KEY (namespace, type, position, id, name)
) WITHOUT ROWID;
INSERT INTO "callboard_reminder" VALUES('test','Cart',40955,'a','expire',1700000060000,NULL,X'6D696C6B','018deb7fe27af193',NULL,0,0,1700000000000);
CREATE TABLE callboard_store (id TEXT NOT NULL, format INTEGER NOT NULL);
INSERT INTO "callboard_store" VALUES('sqlite-402f6488a2d09ca6',1);
CREATE VIEW callboard_fence_check AS SELECT namespace, type, id, fence FROM callboard_actor;
CREATE TRIGGER callboard_fence_checked INSTEAD OF INSERT ON callboard_fence_check BEGIN
    SELECT RAISE(ABORT, 'another host serves the actor now: this one has an old fence') WHERE NEW.fence > 0 AND (
        NEW.fence >> 32 <> coalesce((SELECT fence FROM callboard_floor WHERE namespace = NEW.namespace), 0) >> 32
        OR EXISTS (
            SELECT 1 FROM callboard_actor WHERE (namespace, type, id) = (NEW.namespace, NEW.type, NEW.id)
                AND fence >> 32 = NEW.fence >> 32 AND fence > NEW.fence
        )
    );
    INSERT INTO callboard_actor (namespace, type, id, fence) VALUES (NEW.namespace, NEW.type, NEW.id, NEW.fence)
        ON CONFLICT DO UPDATE SET fence = excluded.fence WHERE excluded.fence > 0;
END;
CREATE VIEW callboard_finish (
    namespace, type, id, fence, position, name, token, required,
    due_ms, set_ms, next_token, period_ms, schedule, payload, value, version
) AS SELECT 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0 WHERE 0;
CREATE TRIGGER callboard_finished INSTEAD OF INSERT ON callboard_finish BEGIN
    INSERT INTO callboard_fence_check VALUES (NEW.namespace, NEW.type, NEW.id, NEW.fence);
    SELECT RAISE(ABORT, 'the reminder was finished, cancelled or delivered anew meanwhile')
        WHERE NEW.required AND NOT EXISTS (
            SELECT 1 FROM callboard_reminder WHERE (namespace, type, position, id, name, token)
                = (NEW.namespace, NEW.type, NEW.position, NEW.id, NEW.name, NEW.token)
        );
    SELECT RAISE(ABORT, 'the state was saved meanwhile') FROM callboard_actor
        WHERE (namespace, type, id) = (NEW.namespace, NEW.type, NEW.id)
            AND NEW.value IS NOT NULL AND version <> NEW.version;
    DELETE FROM callboard_reminder WHERE NEW.next_token IS NULL AND (namespace, type, position, id, name, token)
        = (NEW.namespace, NEW.type, NEW.position, NEW.id, NEW.name, NEW.token);
    UPDATE callboard_reminder
        SET due_ms = NEW.due_ms, set_ms = NEW.set_ms, token = NEW.next_token, attempts = 0, unfinished = 0,
            period_ms = NEW.period_ms, schedule = NEW.schedule, payload = NEW.payload
        WHERE (namespace, type, position, id, name, token)
            = (NEW.namespace, NEW.type, NEW.position, NEW.id, NEW.name, NEW.token);
    UPDATE callboard_actor SET value = NEW.value, version = version + 1
        WHERE (namespace, type, id) = (NEW.namespace, NEW.type, NEW.id) AND NEW.value IS NOT NULL;
END;
COMMIT;
