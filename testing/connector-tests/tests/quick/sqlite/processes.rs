//! Tests several real processes that share one SQLite file while it is replaced or deleted.

use std::{env, fs, io::Write as _, process::Child, time::Duration};

use serde_json::json;
use tenure_codec::record::{Batch, Cell, Position};
use tenure_connector::sink::Written;

use super::File;
use crate::support::{
    eventually,
    sinks::{grant, open, sinks, spec, write},
};

const FILE_VARIABLE: &str = "TENURE_TEST_FILE";
const FLOW_VARIABLE: &str = "TENURE_TEST_FLOW";

/// Returns the path of the file to which a child process appends one byte for each committed batch, so that the test can
/// follow progress without opening the database.
fn progress(path: &str, flow: &str) -> String {
    format!("{path}.{flow}")
}

#[tokio::test]
#[ignore = "runs until it is killed; started by another test of this file"]
async fn helper_process_writes_consecutive_numbers_until_it_is_killed() {
    let (path, flow) = (env::var(FILE_VARIABLE).unwrap(), env::var(FLOW_VARIABLE).unwrap());
    let sink = json!({"sqlite": {"path": path, "table": "t", "columns": {"flow": "/flow", "n": "/n"}}});
    let (handle, g) = (open(&sinks(&flow), &spec(&flow, sink)), grant(&flow, 1, 1));
    let mut commits = fs::File::create(progress(&path, &flow)).unwrap();
    loop {
        // After any failure, claim the fence again to get the position to resume from, as a real node does.
        let Ok(claimed) = handle.claim(&g).await else {
            tokio::time::sleep(Duration::from_millis(10)).await;
            continue;
        };
        let mut last: u64 = claimed.position.map_or(0, |position| position.0.parse().unwrap());
        for seq in claimed.seq + 1.. {
            let numbers = [last + 1, last + 2, last + 3].map(|n| n.to_string());
            let rows = numbers.iter().map(|n| [Cell::Text(&flow), Cell::Number(n)]).collect();
            let position = Some(Position(numbers[2].as_str().into()));
            let Written::Committed { .. } = write(&handle, &g, seq, Batch { rows, position, ..Batch::default() }).await
            else {
                break;
            };
            last += 3;
            commits.write_all(b".").unwrap();
        }
    }
}

struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

#[tokio::test]
async fn processes_that_share_a_file_stay_consistent_when_it_is_replaced_or_deleted() {
    const FLOWS: [&str; 2] = ["f", "g"];
    let file = File::new();
    let start = |flow| {
        let mut command =
            tenure_testbed::this_binary::test(helper_process_writes_consecutive_numbers_until_it_is_killed);
        command.env(FILE_VARIABLE, file.path()).env(FLOW_VARIABLE, flow);
        Process(command.spawn().unwrap())
    };
    let processes = FLOWS.map(start);
    let committed = || FLOWS.map(|flow| fs::metadata(progress(&file.path(), flow)).map_or(0, |it| it.len()));
    let both_make_progress = async || {
        let before = committed();
        let further = || committed().iter().zip(before).all(|(now, before)| *now > before + 2);
        eventually("both processes commit batches", further).await;
    };
    let assert_intact = |after: &str| {
        assert!(file.is_sound(), "after {after}");
        // For each flow, select the stored position and four aggregates of column `n`: count, distinct count, minimum
        // and maximum.
        let all = "SELECT group_concat(told, ', ') FROM
            (SELECT concat_ws(' ', f.flow, position, count(n), count(DISTINCT n), min(n), max(n)) AS told
             FROM tenure_flow_fence f LEFT JOIN t ON t.flow = f.flow GROUP BY f.flow)";
        let wrong =
            "SELECT count(*) FROM (SELECT 1 FROM tenure_flow_fence f LEFT JOIN t ON t.flow = f.flow GROUP BY f.flow
             HAVING (count(n), count(DISTINCT n), min(n), max(n)) <> (position + 0, position + 0, 1, position + 0))";
        assert_eq!(file.one(wrong), "Integer(0)", "after {after}: {}", file.one(all));
    };
    let remove = |endings: &[&str]| endings.iter().for_each(|ending| drop(fs::remove_file(file.path() + ending)));
    both_make_progress().await;
    let backup = file.backup();
    both_make_progress().await;
    fs::rename(backup, file.path()).unwrap();
    both_make_progress().await;
    assert_intact("a backup was restored");
    for gone in [&["", "-wal", "-shm"][..], &[""], &["-wal"], &["-wal", "-shm"]] {
        remove(gone);
        both_make_progress().await;
        assert_intact(&format!("{gone:?} were deleted"));
    }
    drop(processes);
    assert_intact("both were killed");
}
