//! Hosts that were made for the test, with networks and mounts of their own: an API that others call with a token, nodes
//! that are all started alike, and one that may write to a single directory.

use std::{path::Path, process::Command};

/// Runs a script in namespaces of its own, and gives what it says.
fn said(script: &str) -> (String, String) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/hosts").join(script);
    let done = Command::new("timeout")
        .args(["120", "unshare", "--net", "--mount", "--map-root-user", "--kill-child", "bash"])
        .arg(script)
        .env("NODE", env!("CARGO_BIN_EXE_tenure"))
        .output()
        .expect("the script runs");
    let [said, complaints] = [done.stdout, done.stderr].map(|said| String::from_utf8_lossy(&said).into_owned());
    assert!(done.status.success(), "{said}\n{complaints}");
    (said, complaints)
}

#[test]
fn the_api_of_a_cluster_with_a_secret_is_used_from_elsewhere_with_a_token_alone() {
    let (said, complaints) = said("elsewhere.sh");
    for line in [
        "health: the node answers",
        "here: n1",
        "elsewhere: n1 w1",
        "curl 7070: name:n1 name:w1",
        "curl 7080: name:n1 name:w1",
        "plain: https_required",
        "openssl: TLSv1.2 Verify return code: 0 (ok)",
        "proxy: n1 w1",
        "a page of others: host_not_allowed",
        "a token ends soon",
    ] {
        assert!(said.lines().any(|known| known == line), "{line:?} is missing in:\n{said}\n{complaints}");
    }
    let told = |about: &str, why: &str| said.lines().any(|line| line.starts_with(about) && line.contains(why));
    for (about, why) in [
        ("no token:", "TENURE_TOKEN"),
        ("a change:", "change nothing"),
        ("its changes:", "change nothing"),
        ("not for others:", "give a loopback address"),
        ("not itself:", "is this proxy itself"),
    ] {
        assert!(told(about, why), "{about} {why}:\n{said}\n{complaints}");
    }
}

#[test]
fn three_hosts_with_the_same_variables_are_one_cluster_and_two_are_none() {
    let (said, complaints) = said("alike.sh");
    let lines: Vec<&str> = said.lines().collect();
    let [two, of @ ..] = &lines[..] else { panic!("{complaints}") };
    assert_eq!(*two, "two: not in a cluster yet");
    let ids: Vec<&str> = of.iter().filter_map(|line| Some(line.split_once(": cluster id")?.1)).collect();
    assert!(ids.len() == 3 && ids.iter().all(|id| *id == ids[0] && !id.is_empty()), "{said}\n{complaints}");
}

#[test]
fn a_node_needs_one_directory_that_it_can_write_to_and_no_home() {
    let (said, complaints) = said("read_only.sh");
    let lines: Vec<&str> = said.lines().collect();
    assert_eq!(lines, ["it runs: tick", "its data are for itself: drwx------", "ended: 0"], "{complaints}");
}
