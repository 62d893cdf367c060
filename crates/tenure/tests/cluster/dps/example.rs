//! The script `examples/dps/quorum` behaves as the manual describes.

use std::process::Command;

use tenure_testbed::port::free_address;

#[test]
fn a_signalling_request_that_fails_without_a_quorum_succeeds_on_a_later_retry() {
    let addresses = Vec::from_iter((0..10).map(|_| free_address().to_string())).join(" ");
    let mut example = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/dps/quorum"));
    let output = example.env("TENURE", env!("CARGO_BIN_EXE_tenure")).env("ADDRESSES", addresses).output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    for words in
        [r#""state":"STARTED""#, r#"received {"topic": "boiler", "seq": 1}"#, "exit code 52", r#""state":"TERMINATED""#]
    {
        assert!(output.status.success() && stdout.contains(words), "{words}: {output:?}");
    }
}
