//! Tests the PostgreSQL tables and views on which the server may refuse `COPY`.

use serde_json::json;

use super::database::{Db, server, with_role};
use crate::support::sinks::{
    Database, assert_refuses, committed, failure, first_claim, open, rows, sinks, spec, text_rows, write,
};

#[tokio::test]
async fn enabling_row_level_security_on_a_running_flow_rejects_only_forbidden_rows() {
    let (enable, force) = ("ALTER TABLE t ENABLE ROW LEVEL SECURITY", "ALTER TABLE t FORCE ROW LEVEL SECURITY");
    let disown = "ALTER TABLE t OWNER TO postgres; GRANT INSERT ON t TO PUBLIC";
    let bypass = format!("{disown}; {enable}; ALTER ROLE policy_bypassed BYPASSRLS");
    for (role, before, change) in [
        ("policy_enabled", disown, enable),
        ("policy_forced", enable, force),
        ("policy_disowned", enable, disown),
        ("policy_bypassed", bypass.as_str(), "ALTER ROLE policy_bypassed NOBYPASSRLS"),
    ] {
        let ((admin, db), sinks) = (with_role(role), sinks("a/1"));
        db.sql("CREATE TABLE t (n bigint); CREATE POLICY positive ON t FOR INSERT WITH CHECK (n > 0)");
        admin.sql(before);
        let (sink, g) = first_claim(db.handle(&sinks, "f")).await;
        assert_eq!(write(&sink, &g, 1, rows([-1, 1])).await, committed(2, 0), "{role}");
        admin.sql(change);
        assert_eq!(write(&sink, &g, 2, rows([2, -2, 3])).await, committed(2, 1), "{role}");
        assert_eq!(admin.numbers(), [-1, 1, 2, 3], "{role}");
        assert_eq!(admin.sql("SELECT convert_from(raw, 'UTF8') FROM tenure_rejected"), r#"{"n":-2}"#, "{role}");
    }
}

#[tokio::test]
async fn a_write_fails_if_the_table_has_row_level_security_but_no_policy() {
    let ((admin, db), sinks) = (with_role("policy_missing"), sinks("a/1"));
    admin.sql("CREATE TABLE t (n bigint); GRANT INSERT ON t TO PUBLIC; ALTER TABLE t ENABLE ROW LEVEL SECURITY");
    let (sink, g) = first_claim(db.handle(&sinks, "f")).await;
    assert_refuses(&failure(write(&sink, &g, 1, rows(0..2000)).await), "add a policy");
    assert_eq!(admin.sql("SELECT seq FROM tenure_flow_fence"), "0");
}

#[tokio::test]
async fn only_invalid_rows_are_rejected_when_writing_to_a_view_or_partitioned_table() {
    let checked = "CREATE TABLE base (n bigint CHECK (n > 0)); CREATE VIEW t AS SELECT DISTINCT n FROM base";
    let cases = [
        "CREATE TABLE base (n bigint); CREATE VIEW t AS SELECT n FROM base WHERE n > 0 WITH CHECK OPTION".to_owned(),
        format!("{checked}; CREATE RULE store AS ON INSERT TO t DO INSTEAD INSERT INTO base VALUES (NEW.n)"),
        format!(
            "{checked}; CREATE FUNCTION store() RETURNS trigger LANGUAGE plpgsql
                 AS $$ BEGIN INSERT INTO base VALUES (NEW.n); RETURN NEW; END $$;
             CREATE TRIGGER store INSTEAD OF INSERT ON t FOR EACH ROW EXECUTE FUNCTION store()"
        ),
        "CREATE TABLE t (n bigint) PARTITION BY LIST (n); CREATE TABLE base PARTITION OF t DEFAULT;
         CREATE POLICY positive ON t USING (n > 0); ALTER TABLE t ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY"
            .to_owned(),
    ];
    for (number, create) in cases.iter().enumerate() {
        let ((admin, db), sinks) = (with_role(&format!("relation_{number}")), sinks("a/1"));
        db.sql(create);
        let (sink, g) = first_claim(db.handle(&sinks, "f")).await;
        assert_eq!(write(&sink, &g, 1, rows([1, -1, 2])).await, committed(2, 1), "{create}");
        assert_eq!(admin.numbers(), [1, 2], "{create}");
    }
}

#[tokio::test]
async fn a_flow_can_write_to_a_foreign_table_that_does_not_support_copy() {
    let (db, sinks) = (Db::new(), sinks("a/1"));
    let (port, name) = (server().port(), db.sql("SELECT current_database()"));
    // The trigger stands in for a wrapper that refuses `COPY`.
    db.sql(&format!(
        "CREATE EXTENSION postgres_fdw; CREATE TABLE base (n bigint);
         CREATE SERVER own FOREIGN DATA WRAPPER postgres_fdw OPTIONS (host '127.0.0.1', port '{port}', dbname '{name}');
         CREATE USER MAPPING FOR postgres SERVER own;
         CREATE FOREIGN TABLE t (n bigint) SERVER own OPTIONS (table_name 'base');
         CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql
             AS $$ BEGIN IF current_query() LIKE 'COPY%' THEN RAISE feature_not_supported; END IF; RETURN NULL; END $$;
         CREATE TRIGGER refuse BEFORE INSERT ON t FOR EACH STATEMENT EXECUTE FUNCTION refuse()"
    ));
    let (sink, g) = first_claim(db.handle(&sinks, "f")).await;
    assert_eq!(write(&sink, &g, 1, rows([1, 2])).await, committed(2, 0));
    assert_eq!(db.numbers(), [1, 2]);
}

#[tokio::test]
async fn a_value_that_is_too_long_for_a_domain_type_is_rejected() {
    for (base, fits, too_long) in
        [("short", "a b", "abcd"), ("varchar(3)[]", "{a,bcd}", "{abcd}"), ("bit(2)", "10", "101")]
    {
        let (db, sinks) = (Db::new(), sinks("a/1"));
        db.sql(&format!(
            "CREATE DOMAIN short AS varchar(3); CREATE DOMAIN code AS {base};
             CREATE TABLE base (n code); CREATE VIEW t AS SELECT n FROM base"
        ));
        let (sink, g) = first_claim(open(&sinks, &spec("f", db.table("t", json!({"n": "/n"}))))).await;
        assert_eq!(write(&sink, &g, 1, text_rows([[fits], [too_long]])).await, committed(1, 1), "{base}");
        assert_eq!(db.sql("SELECT n FROM t"), fits);
    }
}
