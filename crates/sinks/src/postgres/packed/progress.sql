-- The view and the function that read the entries of `commits: packed`. See `schema.sql`.

CREATE OR REPLACE VIEW tenure_flow_progress AS
SELECT f.flow, f.lineage, f.epoch, f.attempt, f.holder, coalesce(e.seq, f.seq) AS seq,
       coalesce(e.nonce, f.nonce) AS nonce, coalesce(e.position, f.position) AS position, f.about, f.origin,
       coalesce(e.at, f.at) AS at
  FROM tenure_flow_fence f LEFT JOIN LATERAL (
       SELECT e.seqs[pg_catalog.array_position(e.slots, s.slot)] AS seq,
              coalesce(e.seqs[pg_catalog.cardinality(e.slots) + pg_catalog.array_position(e.slots, s.slot)], e.nonce) AS nonce,
              e.positions[pg_catalog.array_position(e.slots, s.slot)] AS position, e.at
         FROM tenure_packed_slots s, LATERAL (
              SELECT * FROM tenure_packed_entries e
               WHERE e.writer = s.writer AND e.bucket = s.slot % 16::bigint AND (s.slot = ANY (e.slots)) IS NOT FALSE
               ORDER BY e.number DESC LIMIT 1) e
        WHERE s.flow = f.flow AND s.revoked_after IS NULL LIMIT 1) e ON e.seq > f.seq;

COMMENT ON VIEW tenure_flow_progress IS 'The rows of tenure_flow_fence, with the latest batch of each flow that packs its commits. Safe to read. Format version 2.';

-- A dump of the fence table includes this comment, which shows whether the other tables are missing in a restored copy.
COMMENT ON TABLE tenure_flow_fence IS 'One row per Tenure flow: who may write (lineage, epoch, attempt, holder), and its position. Incomplete without the tenure_packed_* tables; read tenure_flow_progress.';

-- Copies the latest entry of each flow in one bucket to the flow's fence, and deletes the bucket's entries.
CREATE OR REPLACE FUNCTION tenure_packed_fold_v1(w bigint, b bigint) RETURNS void LANGUAGE plpgsql
SET search_path FROM CURRENT SET enable_seqscan = off SET enable_bitmapscan = off SET enable_indexscan = on SET jit = off
SET row_security = off AS $tenure$
DECLARE
    low bigint;
    high bigint;
    latest record;
BEGIN
    SELECT number INTO high FROM tenure_packed_entries WHERE writer = w AND bucket = b ORDER BY number DESC LIMIT 1;
    low := coalesce((SELECT number FROM tenure_packed_entries
        WHERE writer = w AND bucket = b AND slots IS NULL ORDER BY number DESC LIMIT 1), 0);
    IF high IS NULL OR high <= low THEN RETURN; END IF;
    -- The fences are locked in the order of their flow IDs, as by a claim.
    FOR latest IN
        SELECT s.flow, l.slot, e.seqs[pg_catalog.array_position(e.slots, l.slot)] AS seq,
               coalesce(e.seqs[pg_catalog.cardinality(e.slots) + pg_catalog.array_position(e.slots, l.slot)], e.nonce) AS nonce,
               e.positions[pg_catalog.array_position(e.slots, l.slot)] AS position, e.at
          FROM (SELECT slot, max(number) AS number
                  FROM (SELECT pg_catalog.unnest(slots) AS slot, number FROM tenure_packed_entries
                         WHERE writer = w AND bucket = b AND number > low AND number <= high) AS all_entries
                 GROUP BY slot) l,
               LATERAL (SELECT flow FROM tenure_packed_slots
                         WHERE writer = w AND slot = l.slot AND (revoked_after IS NULL) IS TRUE LIMIT 1) s,
               LATERAL (SELECT * FROM tenure_packed_entries
                         WHERE writer = w AND bucket = b AND number = l.number LIMIT 1) e
         ORDER BY s.flow
    LOOP
        UPDATE tenure_flow_fence f
           SET seq = latest.seq, nonce = latest.nonce, position = coalesce(latest.position, f.position), at = latest.at
         WHERE f.flow = latest.flow AND f.seq < latest.seq AND EXISTS (SELECT FROM tenure_packed_slots s
                WHERE s.writer = w AND s.slot = latest.slot AND (s.revoked_after IS NULL) IS TRUE);
    END LOOP;
    DELETE FROM tenure_packed_entries WHERE writer = w AND bucket = b AND number >= low AND number < high;
    UPDATE tenure_packed_entries SET slots = NULL, seqs = NULL, positions = NULL
     WHERE writer = w AND bucket = b AND number = high;
END $tenure$;
