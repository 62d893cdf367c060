//! Kills and freezes the holder of flows with all three destinations.

use serde_json::json;
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::{mysql::MySqlFlavour, size::size};

use super::{Destination, catch_up};
use crate::support::{
    cluster::{Bed, TIMEOUT, figure, until},
    person::{move_to, says, write},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_row_is_stored_once_despite_node_failures_on_mysql_mariadb_and_s3() {
    let all = [
        Destination::database(MySqlFlavour::MySql),
        Destination::database(MySqlFlavour::MariaDb),
        Destination::bucket(),
    ];
    let (bed, faults) = (&mut Bed::new(1, 1, &FeedPlan { rate: 50.0, ..FeedPlan::new(6) }).await, size(3, 50));
    // Two workers run the flows, and take turns to fail. Every fault therefore hits all flows.
    says(bed, "node cordon n1", 0, "");
    let flow = |feed| {
        let mut flow = bed.document(feed);
        flow["sink"] = all[feed / 2].sink(&json!({ "feed": "/feed", "seq": { "at": "/seq", "type": "bigint" } }));
        format!("{flow}\n")
    };
    write(bed, "flows.json", String::from_iter((0..6).map(flow)));
    says(bed, "apply -f flows.json", 0, "");
    catch_up(bed, Some("n2")).await;
    bed.add("worker").await;
    let ids = Vec::from_iter(bed.all_feeds()).join(" ");
    for fault in 0..faults {
        let (victim, is_freeze) = (1 + fault % 2, fault % 3 == 1);
        let (name, other) = (bed.fleet.name(victim).to_owned(), bed.fleet.name(3 - victim).to_owned());
        move_to(bed, &ids, &name).await;
        if is_freeze { bed.fleet.freeze(victim) } else { bed.fleet.kill(victim) }.expect("the signal is sent");
        catch_up(bed, Some(&other)).await;
        if is_freeze { bed.fleet.thaw(victim).expect("the node continues") } else { bed.start(victim).await }
    }

    // The frozen holder has unwritten records when the flows are suspended, and writes what it can when it exits.
    let summary = |it: &Destination| {
        it.query("SELECT count(*), count(DISTINCT seq), max(seq) FROM trades GROUP BY feed ORDER BY feed")
    };
    move_to(bed, &ids, "n2").await;
    bed.fleet.freeze(1).expect("the signal is sent");
    let api = bed.api();
    for id in ids.split(' ') {
        // One request may time out, because MinIO delays the fence if the holder froze during an upload.
        let is_stopped = async || {
            api.tell(id, "suspend").await.is_ok() && api.flow(id).await.is_ok_and(|it| it["state"] == "suspended")
        };
        until(&format!("{id} is suspended"), TIMEOUT, is_stopped).await;
    }
    let suspended = all.each_ref().map(summary);
    bed.fleet.thaw(1).expect("the node continues");
    bed.end(1, rustix::process::Signal::TERM).await;
    assert_eq!(all.each_ref().map(summary), suspended, "no row is written after a suspend");

    ids.split(' ').for_each(|id| says(bed, &format!("flow resume {id}"), 0, ""));
    bed.server.stop_production();
    catch_up(bed, Some("n3")).await;
    for (destination, sent) in all.iter().zip(Vec::from_iter(bed.server.produced().into_values()).chunks(2)) {
        assert_eq!(summary(destination), format!("{0}\t{0}\t{0}\n{1}\t{1}\t{1}", sent[0], sent[1]));
        figure(format!("{}: {faults} kills and freezes, {} rows, each once", destination.name(), sent[0] + sent[1]));
    }
    says(bed, "verify -f flows.json --sequence seq --per feed --cluster", 0, "no violations");
}
