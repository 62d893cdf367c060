//! Prints, at the end of a plain `cargo test`, which tests were not run. This is a notice, not a test. It runs last
//! because Cargo runs tests in order of package name and then binary name.

fn main() {
    // Arguments mean that the user is filtering or listing tests, in which case the notice would be noise.
    if std::env::args().skip(1).any(|argument| !["-q", "--quiet"].contains(&argument.as_str())) {
        return;
    }
    println!(
        "`cargo test` ran the quick tier, which needs only Rust and a C compiler. It left out:

  cargo xtask test        the cargo features, real databases and brokers, the browser, EDC, nodes of the latest
                          release and the simulator
  cargo xtask ci          also the lints
  cargo xtask ci --full   also the slowest tests, older releases, the fuzz corpus, the deliberate bugs and the packages
  cargo xtask ci --long   also the full sizes, thousands of seeds and chaos
  cargo xtask conformance the official test kit of Data Plane Signaling, and EDC 0.18
"
    );
}
