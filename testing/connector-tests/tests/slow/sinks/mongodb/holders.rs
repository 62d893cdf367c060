//! Tests holders that freeze, crash, or do not receive the server's responses.

use std::{
    process::{Child, Stdio},
    time::Instant,
};

use futures_util::future::join_all;
use mongodb::{
    Client,
    bson::{Document, doc},
};
use rustix::process::{Pid, Signal};
use tenure_connector::sink::Written;
use tenure_testbed::{mongodb::MongoDb, this_binary};

use super::{Mongo, SERVER};
use crate::{
    sinks::commit_faults::{CommitFaults, Cut},
    support::{
        TIMEOUT, eventually,
        sinks::{
            Database, at, claimed, committed, first_claim, first_claims, grant, rows, sinks, with_rejected, write,
        },
    },
};

fn behind_proxy(server: &MongoDb, db: &Mongo) -> (CommitFaults, Mongo) {
    let faults = CommitFaults::start(server.port());
    let url = faults.proxy.url(&db.url);
    (faults, Mongo { url })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_whose_response_is_lost_is_stored_once() {
    let db = Mongo::on(&SERVER);
    let (faults, cut_off) = behind_proxy(&SERVER, &db);
    let (sink, g) = first_claim(cut_off.handle(&sinks("a/1"), "f")).await;
    // The driver retries a commit once automatically. If the connection is cut a second time, the committer must
    // determine the outcome itself.
    let cuts = [Cut::BeforeTheLastMessage, Cut::BeforeTheResponse].into_iter().flat_map(|cut| [(cut, 1), (cut, 2)]);
    for (seq, (cut, times)) in (1..).zip(cuts) {
        (0..times).for_each(|_| faults.cut_once(cut));
        assert_eq!(write(&sink, &g, seq, rows([seq as i64])).await, committed(1, 0));
        assert!(faults.has_cut());
    }
    assert_eq!(db.numbers(), [1, 2, 3, 4]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_read_write_role_is_sufficient_to_take_over_from_a_frozen_holder() {
    let key = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&key, "between0members").unwrap();
    let server = MongoDb::start(&["--replSet", "rs0", "--keyFile", key.path().to_str().unwrap()]).initiated();
    let user = |name: &str| Mongo {
        url: server.url().replace("//", &format!("//{name}:p%40ss@")) + "/d?authSource=admin&directConnection=true",
    };
    Mongo::admin(&server).run(r#"{"createUser": "root", "pwd": "p@ss", "roles": ["root"]}"#);
    let root = Mongo { url: user("root").url.replace("/d?", "/admin?") };
    root.run(r#"{"createUser": "me", "pwd": "p@ss", "roles": [{"role": "readWrite", "db": "d"}]}"#);
    let db = user("me");
    let _victim = Victim::frozen(&db, &root).await;
    let (sink, g) = (db.handle(&sinks("next/2"), "f"), grant("f", 2, 2));
    let found = sink.claim(&g).await.unwrap();
    assert_eq!(write(&sink, &g, found.seq + 1, with_rejected(rows(0..1), "x")).await, committed(1, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fence_locked_by_another_client_blocks_only_its_own_flow() {
    let (db, sinks) = (Mongo::on(&SERVER), sinks("a/1"));
    let handles = first_claims(&db, &sinks, 20).await;
    let client = Client::with_uri_str(&db.url).await.unwrap();
    let fences = client.default_database().unwrap().collection::<Document>("tenure_flow_fence");
    let mut other_client = client.start_session().await.unwrap();
    other_client.start_transaction().await.unwrap();
    fences.update_one(doc! { "_id": "f7" }, doc! { "$set": { "note": 1 } }).session(&mut other_client).await.unwrap();
    let mut written = join_all(handles.iter().map(|(sink, g)| write(sink, g, 1, rows(0..1)))).await;
    let mut claims = join_all(handles.iter().map(|(sink, g)| sink.claim(&grant(g.flow.as_str(), 2, 1)))).await;
    let held = format!("{:?} {:?}", written.remove(7), claims.remove(7));
    assert_eq!(held.matches("is locked by").count(), 2, "{held}");
    assert_eq!((written, claims), (vec![committed(1, 0); 19], vec![claimed(1, None); 19]));
}

const VICTIM_URL_VARIABLE: &str = "TENURE_TEST_VICTIM_URL";

/// A child process, running this test binary, that holds the flow and writes numbers until it is fenced off.
struct Victim(Child);

impl Drop for Victim {
    fn drop(&mut self) {
        let _gone = self.0.kill().and_then(|()| self.0.wait());
    }
}

impl Victim {
    fn signal(&self, signal: Signal) {
        tenure_testbed::processes::send_signal(Pid::from_child(&self.0), signal);
    }

    /// Starts the child process, then repeatedly freezes it until it is caught inside a transaction.
    async fn frozen(db: &Mongo, admin: &Mongo) -> Victim {
        let mut command = this_binary::test(each_record_is_stored_once_after_a_takeover_from_a_frozen_or_killed_holder);
        command.env(VICTIM_URL_VARIABLE, &db.url).stdout(Stdio::null());
        let victim = Victim(command.spawn().unwrap());
        eventually("the child process writes rows", || db.numbers().len() > 200).await;
        let session = db.documents("tenure_flow_fence")[0].get("session").cloned();
        let open = doc! { "aggregate": 1, "cursor": {}, "pipeline": [
            { "$currentOp": { "allUsers": true } }, { "$match": { "type": "idleSession", "lsid.id": session } },
        ] };
        eventually("the child process is frozen inside a transaction", || {
            victim.signal(Signal::STOP);
            let is_in_transaction = !admin.list(open.clone()).is_empty();
            if !is_in_transaction {
                victim.signal(Signal::CONT);
            }
            is_in_transaction
        })
        .await;
        victim
    }

    async fn work(db: Mongo) {
        let (sink, g) = first_claim(db.handle(&sinks("victim/1"), "f")).await;
        let start = Instant::now();
        for seq in (1..).take_while(|_| start.elapsed() < TIMEOUT * 3) {
            let next = seq as i64 * 20;
            match write(&sink, &g, seq, at(&next.to_string(), rows(next - 20..next))).await {
                Written::Fenced { .. } => return,
                written => assert_eq!(written, committed(20, 0)),
            }
        }
        panic!("no other holder took over");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_record_is_stored_once_after_a_takeover_from_a_frozen_or_killed_holder() {
    if let Ok(url) = std::env::var(VICTIM_URL_VARIABLE) {
        return Victim::work(Mongo { url }).await;
    }
    // A claim that waited for the server to end the holder's transaction would fail.
    Mongo::admin(&SERVER).run(r#"{"setParameter": 1, "transactionLifetimeLimitSeconds": 600}"#);
    for (signal, fate) in [(Signal::STOP, "frozen"), (Signal::KILL, "killed")] {
        let db = Mongo::on(&SERVER);
        let mut victim = Victim::frozen(&db, &Mongo::admin(&SERVER)).await;
        victim.signal(signal);
        let (sink, g, start) = (db.handle(&sinks("next/2"), "f"), grant("f", 2, 2), Instant::now());
        let found = sink.claim(&g).await.unwrap();
        let took = start.elapsed();
        let next: i64 = found.position.unwrap().0.parse().unwrap();
        assert_eq!(write(&sink, &g, found.seq + 1, rows(next..next + 10)).await, committed(10, 0));
        victim.signal(Signal::CONT);
        assert_eq!(
            victim.0.wait().unwrap().success(),
            signal == Signal::STOP,
            "a resumed holder finds that it is fenced off"
        );
        assert_eq!(db.numbers(), Vec::from_iter(0..next + 10));
        println!("figure: a holder {fate} inside a transaction: claimed in {took:.2?}; {} rows, each once", next + 10);
    }
}
