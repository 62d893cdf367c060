-- The other functions and the triggers of `commits: packed`. `tenure_flow_rules::packing` explains the protocol.
-- This script follows `tables.sql` and `progress.sql` in one transaction, as the owner of tenure_flow_fence, and with that
-- table's schema as the search path. The scripts can be run again.

-- Revokes a flow's slot when its fence is claimed, and moves the latest entry into the fence. It runs with its owner's
-- privileges, so that every role and every release can claim a fence as before.
CREATE OR REPLACE FUNCTION tenure_packed_revoke_v1() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET search_path FROM CURRENT SET enable_seqscan = off SET enable_bitmapscan = off SET enable_indexscan = on SET jit = off
AS $tenure$
DECLARE
    held record;
    latest record;
BEGIN
    -- A logical subscriber receives the publisher's changes to the slots, and must not make its own.
    IF current_setting('session_replication_role') = 'replica' THEN
        IF pg_backend_pid() IN (SELECT pid FROM pg_catalog.pg_stat_get_subscription(NULL)) THEN
            RETURN CASE TG_OP WHEN 'DELETE' THEN OLD WHEN 'UPDATE' THEN NEW END;
        END IF;
    END IF;
    IF TG_OP = 'TRUNCATE' THEN
        IF current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
            RAISE EXCEPTION 'tenure: tenure_flow_fence can only be truncated at READ COMMITTED'
                USING ERRCODE = 'invalid_transaction_state';
        END IF;
        DELETE FROM tenure_packed_writers;
        DELETE FROM tenure_packed_slots;
        DELETE FROM tenure_packed_entries;
        RETURN NULL;
    END IF;
    SELECT writer, slot INTO held FROM tenure_packed_slots WHERE flow = OLD.flow AND revoked_after IS NULL;
    IF FOUND THEN
        IF current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
            RAISE EXCEPTION 'tenure: the fence of flow % can only be changed at READ COMMITTED', OLD.flow
                USING ERRCODE = 'invalid_transaction_state';
        END IF;
        -- Wait for the writer's commit in progress. Its next commit waits for this transaction.
        PERFORM pg_advisory_xact_lock_shared(held.writer);
        SELECT seq, nonce, position, at INTO latest FROM tenure_flow_progress WHERE flow = OLD.flow;
        UPDATE tenure_packed_slots SET revoked_after = coalesce(
            (SELECT number FROM tenure_packed_writers WHERE writer = held.writer ORDER BY number DESC LIMIT 1), 0)
         WHERE writer = held.writer AND slot = held.slot;
        IF TG_OP = 'UPDATE' THEN
            -- A claim that sees a new sequence number takes this time as that of the last commit.
            IF latest.seq > OLD.seq THEN NEW.at := latest.at; END IF;
            NEW.seq := latest.seq;
            NEW.nonce := latest.nonce;
            -- A claim that discards the position raises the origin.
            IF NEW.origin = OLD.origin THEN NEW.position := latest.position; END IF;
        END IF;
    END IF;
    RETURN CASE TG_OP WHEN 'DELETE' THEN OLD ELSE NEW END;
END $tenure$;
REVOKE ALL ON FUNCTION tenure_packed_revoke_v1() FROM PUBLIC;

-- Completes transaction number `n` of the writer `w`, whose entries have been inserted. Gives the `joining` flows the
-- slots from `first_slot` on, and returns the slots that were revoked since the previous transaction. Raises TN002 if
-- the writer must start again. A row without a flow means that no slot was given, because commits cannot be packed.
CREATE OR REPLACE FUNCTION tenure_packed_commit_v1(w bigint, n bigint, joining text[], first_slot bigint)
RETURNS TABLE (revoked_flow text, revoked_slot bigint) LANGUAGE plpgsql SET lock_timeout = '300ms'
SET search_path FROM CURRENT SET enable_seqscan = off SET enable_bitmapscan = off SET enable_indexscan = on SET jit = off
AS $tenure$
DECLARE
    revoked int := 0;
    may_pack boolean;
BEGIN
    LOCK TABLE tenure_flow_fence IN ROW EXCLUSIVE MODE;
    -- A claim that holds this lock may itself be waiting, even for this transaction. A new writer has another lock.
    IF NOT pg_try_advisory_xact_lock(w) THEN
        BEGIN
            PERFORM pg_advisory_xact_lock(w);
        EXCEPTION WHEN lock_not_available THEN
            RAISE EXCEPTION 'tenure: a packed flow is being claimed' USING ERRCODE = 'TN002';
        END;
    END IF;
    -- The row is replaced instead of updated, so that no key collects versions under an old snapshot.
    DELETE FROM tenure_packed_writers WHERE writer = w AND number = n - 1;
    IF n > 1 AND NOT FOUND THEN
        RAISE EXCEPTION 'tenure: the previous packed commit is missing' USING ERRCODE = 'TN002';
    END IF;
    INSERT INTO tenure_packed_writers (writer, number) VALUES (w, n);
    FOR revoked_flow, revoked_slot IN
        DELETE FROM tenure_packed_slots WHERE writer + 0 = w AND revoked_after = n - 1 RETURNING flow, slot
    LOOP
        revoked := revoked + 1;
        -- The result is limited, because a frozen client would otherwise block the server while it holds the lock.
        IF revoked > 200 OR EXISTS (SELECT FROM tenure_packed_entries
            WHERE writer = w AND bucket = revoked_slot % 16::bigint AND number = n AND revoked_slot = ANY (slots))
        THEN
            RAISE EXCEPTION 'tenure: a packed flow has been claimed' USING ERRCODE = 'TN002';
        END IF;
        RETURN NEXT;
    END LOOP;
    -- Any other trigger, such as that of the audit trail, expects every batch to update its fence.
    SELECT count(*) = 2 AND bool_and(tgfoid = 'tenure_packed_revoke_v1'::regproc)
           AND NOT (SELECT relrowsecurity FROM pg_class WHERE oid = 'tenure_flow_fence'::regclass) INTO may_pack
      FROM pg_trigger WHERE tgrelid = 'tenure_flow_fence'::regclass AND NOT tgisinternal AND tgenabled IN ('O', 'A');
    IF may_pack THEN
        INSERT INTO tenure_packed_slots (writer, slot, flow)
        SELECT w, first_slot + j.place - 1, j.flow FROM unnest(joining) WITH ORDINALITY AS j(flow, place);
    ELSIF EXISTS (SELECT FROM tenure_packed_entries
        WHERE writer = w AND bucket = ANY ('{0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15}') AND number = n)
    THEN
        RAISE EXCEPTION 'tenure: the triggers of tenure_flow_fence have changed' USING ERRCODE = 'TN002';
    ELSE
        RETURN QUERY SELECT NULL::text, NULL::bigint;
    END IF;
END $tenure$;

-- Folds and deletes everything that one idle writer has left. Returns false if no writer was deleted.
CREATE OR REPLACE FUNCTION tenure_packed_retire_v1(idle interval) RETURNS boolean LANGUAGE plpgsql
SET search_path FROM CURRENT SET jit = off AS $tenure$
DECLARE
    retired record;
BEGIN
    SELECT writer, number INTO retired FROM tenure_packed_writers
     WHERE at < clock_timestamp() - idle ORDER BY random() LIMIT 1;
    IF NOT FOUND THEN RETURN false; END IF;
    PERFORM tenure_packed_fold_v1(retired.writer, bucket) FROM generate_series(0, 15) AS bucket;
    IF NOT pg_try_advisory_xact_lock(retired.writer) THEN RETURN false; END IF;
    DELETE FROM tenure_packed_writers WHERE writer = retired.writer AND number = retired.number;
    IF NOT FOUND THEN RETURN false; END IF;
    DELETE FROM tenure_packed_slots WHERE writer = retired.writer;
    DELETE FROM tenure_packed_entries WHERE writer = retired.writer;
    RETURN true;
END $tenure$;

-- These functions run with the caller's privileges.
GRANT EXECUTE ON FUNCTION tenure_packed_commit_v1, tenure_packed_fold_v1, tenure_packed_retire_v1 TO PUBLIC;

DO $tenure$
DECLARE
    given record;
BEGIN
    -- Every role gets the privileges that it has on the fence table.
    FOR given IN
        SELECT privilege_type AS privilege, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS grantee
          FROM pg_class, aclexplode(coalesce(relacl, acldefault('r', relowner)))
         WHERE oid = 'tenure_flow_fence'::regclass AND privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE')
    LOOP
        EXECUTE format('GRANT %s ON tenure_packed_writers, tenure_packed_slots, tenure_packed_entries TO %s',
            given.privilege, given.grantee);
        IF given.privilege = 'SELECT' THEN
            EXECUTE format('GRANT SELECT ON tenure_flow_progress TO %s', given.grantee);
        END IF;
    END LOOP;
    IF NOT EXISTS (SELECT FROM pg_trigger
        WHERE tgrelid = 'tenure_flow_fence'::regclass AND tgname = 'tenure_packed_revoke')
    THEN
        CREATE TRIGGER tenure_packed_revoke BEFORE UPDATE OF holder OR DELETE ON tenure_flow_fence
            FOR EACH ROW EXECUTE FUNCTION tenure_packed_revoke_v1();
        -- The trigger must also fire for a role that sets session_replication_role.
        ALTER TABLE tenure_flow_fence ENABLE ALWAYS TRIGGER tenure_packed_revoke;
        -- If the fence table was dropped and created again, the remaining writers and slots belong to the old one.
        UPDATE tenure_packed_writers SET number = -abs(number);
        DELETE FROM tenure_packed_slots s
         WHERE NOT EXISTS (SELECT FROM tenure_flow_fence f WHERE f.flow = s.flow AND f.seq > 0);
    END IF;
    IF NOT EXISTS (SELECT FROM pg_trigger
        WHERE tgrelid = 'tenure_flow_fence'::regclass AND tgname = 'tenure_packed_truncate')
    THEN
        CREATE TRIGGER tenure_packed_truncate BEFORE TRUNCATE ON tenure_flow_fence
            EXECUTE FUNCTION tenure_packed_revoke_v1();
        ALTER TABLE tenure_flow_fence ENABLE ALWAYS TRIGGER tenure_packed_truncate;
    END IF;
END $tenure$;
