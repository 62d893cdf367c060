//! The program of the first release (0.1.0), built once from the repository's own history: what people built on it
//! is tested with it.

use std::{fs, io, path::Path, process::Stdio};

use crate::steps::{self, Failed, root, run_with};

/// Where the tests look for it. Who has one already says so here.
pub(crate) const VARIABLE: &str = "TENURE_RELEASED_PROGRAM";
const COMMIT: &str = "e3270f691d0a2a20f458ba33c24551dce0f9dbe9";
/// Its larger crates, and the larger libraries that it uses with other features than we do.
const UNSHARED: &[&str] = &[
    "tenure",
    "tenure-connect",
    "tenure-core",
    "tenure-store",
    "tenure-store-embedded",
    "axum",
    "encoding_rs",
    "h2",
    "hyper-util",
    "openraft",
    "reqwest",
    "rustls",
    "serde-saphyr",
    "time",
    "tokio-postgres",
    "tracing-subscriber",
    "tungstenite",
];

/// Where it is, after it was built if need be.
pub(crate) fn program() -> Result<String, Failed> {
    if let Ok(program) = std::env::var(VARIABLE) {
        return Ok(program);
    }
    let dir = Path::new(root()).join("target/released");
    let program = dir.join("tenure-0.1.0");
    if !program.is_file() {
        let source = dir.join("source");
        unpack(&source)?;
        build(&program).and_then(|()| fs::remove_dir_all(&source).map_err(failed))?;
    }
    let program = program.canonicalize().map_err(failed)?;
    Ok(program.to_string_lossy().into_owned())
}

fn unpack(source: &Path) -> Result<(), Failed> {
    let known = steps::command("git")
        .args(["cat-file", "-e", &format!("{COMMIT}^{{commit}}")])
        .current_dir(root())
        .stderr(Stdio::null())
        .status();
    if !known.is_ok_and(|status| status.success()) {
        return Err(Failed(format!(
            "release 0.1.0 is commit {COMMIT}, and this clone does not have it; `git fetch --unshallow` brings it, or \
             name the release's program in {VARIABLE}"
        )));
    }
    // What an attempt that was broken off has left.
    fs::remove_dir_all(source)
        .or_else(|e| if e.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(e) })
        .map_err(failed)?;
    fs::create_dir_all(source).map_err(failed)?;
    let (tar, source) = (source.with_extension("tar"), source.to_string_lossy());
    let tar_name = tar.to_string_lossy();
    run_with("the first release: archive", "git", &["archive", "--format=tar", "-o", &tar_name, COMMIT], &[])?;
    run_with("the first release: sources", "tar", &["-xf", &tar_name, "-C", &source], &[])?;
    fs::remove_file(&tar).map_err(failed)
}

/// Beside what is built of this release, and chosen like it, so that the libraries are the same ones: a test has to be
/// among what is built, and the smallest will do. The larger crates built for it alone are not optimised.
fn build(program: &Path) -> Result<(), Failed> {
    let mut line = vec!["build", "--workspace", "--bin", "tenure", "--test", "tidy", "--locked"];
    line.extend(["--manifest-path", "target/released/source/Cargo.toml", "--target-dir", "target"]);
    line.extend(["--config", "profile.dev.lto='off'"]);
    let plain = |name| ["opt-level=0", "debug=false"].map(|how| format!("profile.dev.package.{name}.{how}"));
    let plain: Vec<String> = UNSHARED.iter().flat_map(plain).collect();
    line.extend(plain.iter().flat_map(|how| ["--config", how]));
    run_with("the first release", "cargo", &line, &[("CARGO_INCREMENTAL", "0")])?;
    let copy = program.with_extension("tmp");
    fs::copy(Path::new(root()).join("target/debug/tenure"), &copy).map_err(failed)?;
    fs::rename(copy, program).map_err(failed)
}

fn failed(error: io::Error) -> Failed {
    Failed(format!("the first release: {error}"))
}
