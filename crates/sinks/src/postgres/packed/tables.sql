-- The tables of `commits: packed`. See `schema.sql`.

CREATE TABLE IF NOT EXISTS tenure_packed_writers (
    writer bigint NOT NULL, number bigint NOT NULL, at timestamptz NOT NULL DEFAULT clock_timestamp(),
    PRIMARY KEY (writer, number)
);
CREATE TABLE IF NOT EXISTS tenure_packed_slots (
    writer bigint NOT NULL, slot bigint NOT NULL, flow text COLLATE "C" NOT NULL, revoked_after bigint,
    PRIMARY KEY (writer, slot)
);
CREATE UNIQUE INDEX IF NOT EXISTS tenure_packed_slots_flow ON tenure_packed_slots (flow) WHERE revoked_after IS NULL;
-- The expression keeps the planner from using the primary key instead, which would read all of a writer's slots.
CREATE INDEX IF NOT EXISTS tenure_packed_slots_revoked ON tenure_packed_slots ((writer + 0), revoked_after)
    WHERE revoked_after IS NOT NULL;
-- A row whose arrays are NULL marks the point up to which its bucket has been folded. Searches stop there, so they never
-- visit the deleted rows that an old snapshot keeps. The storage parameter keeps rows from being compressed.
-- After one sequence number for each slot, `seqs` may have one nonce for each slot, which replaces the column `nonce`.
CREATE TABLE IF NOT EXISTS tenure_packed_entries (
    writer bigint NOT NULL, bucket bigint NOT NULL, number bigint NOT NULL, nonce bigint NOT NULL,
    at timestamptz NOT NULL DEFAULT clock_timestamp(), slots bigint[], seqs bigint[], positions text[],
    PRIMARY KEY (writer, bucket, number)
) WITH (toast_tuple_target = 8160);

-- If only the view and the trigger are missing, the fence table was dropped, and the slots belong to the old one. A copy
-- of the tables lacks the functions too, and its slots are valid.
DELETE FROM tenure_packed_slots
 WHERE to_regclass('tenure_flow_progress') IS NULL AND to_regproc('tenure_packed_commit_v1') IS NOT NULL AND NOT EXISTS (
       SELECT FROM pg_trigger WHERE tgrelid = 'tenure_flow_fence'::regclass AND tgname = 'tenure_packed_revoke');

COMMENT ON TABLE tenure_packed_writers IS 'The latest transaction of each Tenure node that packs its commits. Do not change.';
COMMENT ON TABLE tenure_packed_slots IS 'The Tenure flows that pack their commits. Do not change.';
COMMENT ON TABLE tenure_packed_entries IS 'Positions that are not in tenure_flow_fence yet. Do not change; read tenure_flow_progress.';
