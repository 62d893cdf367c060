//! Tests wrong connection strings, and servers that are slow, hang or fail over.

use std::time::{Duration, Instant};

use mongodb::bson::{Document, doc};
use rustix::process::Signal;
use tenure_connector::{
    sink::{ClaimError, Written},
    world::World,
};
use tenure_document::flow::{OnLeaseLoss, reason::Code};
use tenure_flow_rules::grant::{Grant, Validity};
use tenure_testbed::mongodb::MongoDb;

use super::{Mongo, SERVER};
use crate::support::{
    TIMEOUT, eventually,
    sinks::{Database, at, claimed, committed, first_claim, grant, rows, sinks, write},
    world,
};

#[tokio::test(flavor = "multi_thread")]
async fn url_errors_are_explained_without_revealing_the_password() {
    let (alone, host) = (MongoDb::start(&[]), SERVER.url().replace("mongodb://", ""));
    let cases = [
        (format!("{}/d", alone.url()), Code::SinkRefuses, "mongod --replSet"),
        (format!("postgres://me:MARKER@{host}/d"), Code::SinkRefuses, "must start with mongodb://"),
        (format!("mongodb://me:MARKER@{host}"), Code::SinkRefuses, "no database is named"),
        (format!("mongodb://me:MARKER/x@{host}/d"), Code::SinkRefuses, "%2F"),
        (format!("mongodb://me:MARKER@{host}/d?replicaSets=rs0"), Code::SinkRefuses, "replicaset"),
        (format!("mongodb://me:MARKER@{host}/d"), Code::SinkRefuses, "authSource"),
        (format!("mongodb://{host}/d?tlsCAFile=no-such.pem"), Code::SinkRefuses, "from no-such.pem"),
        (format!("mongodb://{host}/d?replicaSet=other"), Code::SinkUnreachable, "replicaSet"),
        ("mongodb://me:MARKER@127.0.0.1:1/d".to_owned(), Code::SinkUnreachable, "Connection refused"),
    ];
    let attempts = cases.map(async |(url, code, words)| {
        let claimed = Mongo { url }.handle(&sinks("a/1"), "f").claim(&grant("f", 1, 1)).await;
        let Err(ClaimError::Failed(reason)) = claimed else { panic!("{words}: {claimed:?}") };
        println!("{reason}");
        assert!(reason.code == code && reason.detail.contains(words) && !reason.detail.contains("MARKER"), "{reason}");
    });
    futures_util::future::join_all(attempts).await;
}

/// Makes the server's next insert fail, using the fail point options in `how`.
fn fail_next_insert(server: &MongoDb, mut how: Document) {
    how.insert("failCommands", vec!["insert"]);
    Mongo::admin(server).command(doc! { "configureFailPoint": "failCommand", "mode": { "times": 1 }, "data": how });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_waits_for_a_slow_server_but_fails_on_a_hung_server() {
    let server = MongoDb::replica_set();
    let db = Mongo::on(&server);
    let (sink, g) = first_claim(db.handle(&sinks("a/1"), "f")).await;
    fail_next_insert(&server, doc! { "blockConnection": true, "blockTimeMS": 10_000 });
    let reports_slow =
        eventually("the sink reports that it is slow", || sink.warnings().iter().any(|it| it.code == Code::SinkSlow));
    assert_eq!(tokio::join!(write(&sink, &g, 1, rows(0..1)), reports_slow).0, committed(1, 0));
    assert_eq!(sink.warnings(), []);

    server.signal(Signal::STOP);
    let written = write(&sink, &g, 2, rows(1..2)).await;
    assert!(matches!(&written, Written::Failed(it) if it.code == Code::SinkUnreachable), "{written:?}");
    server.signal(Signal::CONT);
    let g = grant("f", 2, 1);
    assert_eq!(sink.claim(&g).await, claimed(1, None));
    assert_eq!(write(&sink, &g, 2, rows(1..2)).await, committed(1, 0));
    assert_eq!(db.numbers(), [0, 1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_error_fails_a_write_without_rejecting_its_records() {
    let server = MongoDb::replica_set();
    let db = Mongo::on(&server);
    let (sink, g) = first_claim(db.handle(&sinks("a/1"), "f")).await;
    // These are the error codes for a missing privilege and a full disk.
    for code in [13, 14031] {
        fail_next_insert(&server, doc! { "errorCode": code });
        let written = write(&sink, &g, 1, rows(0..1)).await;
        assert!(matches!(&written, Written::Failed(it) if it.code == Code::SinkRefuses), "{written:?}");
    }
    fail_next_insert(&server, doc! { "blockConnection": true, "blockTimeMS": 2_000 });
    let validity = Validity::until(world().now().after(Duration::from_secs(1)));
    let strict = Grant { on_lease_loss: OnLeaseLoss::Stop, validity, ..g.clone() };
    let written = write(&sink, &strict, 1, rows(0..1)).await;
    assert!(matches!(&written, Written::Failed(it) if it.code == Code::LeaseDoubtful), "{written:?}");
    assert_eq!(write(&sink, &g, 1, rows(1..2)).await, committed(1, 0));
    assert_eq!((db.numbers(), db.documents("tenure_rejected").len()), (vec![1], 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn committed_rows_survive_the_loss_of_the_primary() {
    let servers = [(); 3].map(|()| MongoDb::start(&["--replSet", "rs0"]));
    let hosts = servers.each_ref().map(|server| format!("127.0.0.1:{}", server.port()));
    let members: Vec<Document> = (0..).zip(&hosts).map(|(id, host)| doc! { "_id": id, "host": host }).collect();
    let settings = doc! { "electionTimeoutMillis": 3000, "heartbeatIntervalMillis": 500 };
    Mongo::admin(&servers[0])
        .command(doc! { "replSetInitiate": { "_id": "rs0", "members": members, "settings": settings } });
    let is = |server: &MongoDb, role| Mongo::admin(server).command(doc! { "hello": 1 }).get_bool(role).unwrap();
    eventually("all members have joined the replica set", || {
        servers.iter().all(|it| is(it, "secondary") || is(it, "isWritablePrimary"))
    })
    .await;
    let db = Mongo { url: format!("mongodb://{}/d?w=1&readPreference=secondary", hosts.join(",")) };
    let (sink, start) = (db.handle(&sinks("a/1"), "f"), Instant::now());
    let (mut stored, mut is_killed) = (0, false);
    // After a failure, claim again and resume from the stored sequence number, as a pipeline does.
    for epoch in 1.. {
        assert!(start.elapsed() < TIMEOUT * 4, "only {stored} are stored");
        let g = grant("f", epoch, 1);
        let Ok(found) = sink.claim(&g).await else { continue };
        assert!(found.seq >= stored, "{stored} batches were committed before");
        stored = found.seq;
        while stored < 40 && write(&sink, &g, stored + 1, at("p", rows([stored as i64]))).await == committed(1, 0) {
            stored += 1;
            if stored >= 20
                && !is_killed
                && let Some(primary) = servers.iter().find(|it| is(it, "isWritablePrimary"))
            {
                primary.signal(Signal::KILL);
                is_killed = true;
            }
        }
        if stored == 40 {
            break;
        }
    }
    assert!(is_killed);
    assert_eq!(db.numbers(), Vec::from_iter(0..40));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_health_check_fails_after_the_database_password_changes() {
    // A server without access control still rejects a wrong password.
    let database = Mongo::on(&SERVER);
    database.run(r#"{"createUser": "me", "pwd": "first", "roles": ["readWrite"]}"#);
    let user = Mongo { url: database.url.replace("//", "//me:first@") };
    let (sink, _) = first_claim(user.handle(&sinks("a/1"), "f")).await;
    sink.check().unwrap().await.unwrap();
    database.run(r#"{"updateUser": "me", "pwd": "second"}"#);
    let reason = sink.check().unwrap().await.unwrap_err();
    assert!(reason.code == Code::SinkRefuses && reason.detail.contains("authSource"), "{reason}");
}
