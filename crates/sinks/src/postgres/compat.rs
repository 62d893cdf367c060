//! The function that nodes of the previous release expect in a database.
//!
//! Last release that needs this: 0.4.0

/// SQL that creates the function with which releases 0.1.0 and 0.2.0 advanced fences. Release 0.4.0 never calls it, but
/// fails if the function is missing and the sink's role may not create it.
pub(super) const ADVANCE_FUNCTION: &str = r#"
CREATE OR REPLACE FUNCTION tenure_fence_advance_v1(
    flows text[], lineages bigint[], epochs bigint[], attempts bigint[], holders text[], seqs bigint[],
    positions text[], attempt_nonce bigint) RETURNS void LANGUAGE plpgsql AS $tenure$
DECLARE
    moved bigint;
    fenced text;
BEGIN
    PERFORM 1 FROM tenure_flow_fence f WHERE f.flow = ANY (flows) ORDER BY f.flow FOR NO KEY UPDATE;
    UPDATE tenure_flow_fence f
       SET seq = w.seq, nonce = attempt_nonce, position = coalesce(w.pos, f.position), at = clock_timestamp()
      FROM unnest(flows, lineages, epochs, attempts, holders, seqs, positions)
           AS w(flow, lineage, epoch, attempt, holder, seq, pos)
     WHERE f.flow = w.flow AND f.lineage = w.lineage AND f.epoch = w.epoch AND f.attempt = w.attempt
       AND f.holder = w.holder AND f.seq = w.seq - 1;
    GET DIAGNOSTICS moved = ROW_COUNT;
    IF moved <> cardinality(flows) THEN
        SELECT json_agg(json_build_object('flow', w.flow, 'lineage', f.lineage, 'epoch', f.epoch,
                   'attempt', f.attempt, 'holder', f.holder, 'seq', f.seq, 'nonce', f.nonce))::text
          INTO fenced
          FROM unnest(flows, lineages, epochs, attempts, holders, seqs)
               AS w(flow, lineage, epoch, attempt, holder, seq)
          LEFT JOIN tenure_flow_fence f ON f.flow = w.flow
         WHERE NOT coalesce(f.lineage = w.lineage AND f.epoch = w.epoch AND f.attempt = w.attempt
                   AND f.holder = w.holder AND f.seq = w.seq AND f.nonce = attempt_nonce, false);
        RAISE EXCEPTION 'tenure: a fence has moved on' USING ERRCODE = 'TN001', DETAIL = fenced;
    END IF;
END $tenure$;
"#;
