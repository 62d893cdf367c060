//! Builds the release packages from one set of files: a tarball, a Debian package and, if possible, a container image.

use std::{
    env::{self, consts},
    fs, io, iter,
    path::Path,
    process,
};

use crate::{
    notices,
    steps::{self, Failed, output, root, run, run_with},
};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const OUT_DIR: &str = "target/dist";
/// Staging directory for the files of the Debian package.
const STAGING_DIR: &str = "target/dist/debian";

/// Files that are copied into the tarball.
const COPIED_FILES: [&str; 6] = [
    "LICENSE",
    "CHANGELOG.md",
    "packaging/README.md",
    "packaging/Dockerfile",
    "packaging/tenure.service",
    "packaging/tenure.default",
];

/// Name of the file with the licences of the libraries linked into the binary.
const NOTICES: &str = "THIRD-PARTY-NOTICES";

/// Files that the binary generates for the packages, each with the arguments that print it.
const GENERATED_FILES: [(&str, &[&str]); 4] = [
    ("tenure.1", &["man"]),
    ("completions/tenure.bash", &["completions", "bash"]),
    ("completions/_tenure", &["completions", "zsh"]),
    ("completions/tenure.fish", &["completions", "fish"]),
];

/// Source name, file mode and install path of each file in the Debian package. The settings file is private because it
/// may contain secrets.
const INSTALLED_FILES: [(&str, &str, &str); 9] = [
    ("tenure", "755", "usr/bin/tenure"),
    ("tenure.service", "644", "usr/lib/systemd/system/tenure.service"),
    ("tenure.default", "600", "etc/default/tenure"),
    ("tenure.1", "644", "usr/share/man/man1/tenure.1"),
    ("CHANGELOG.md", "644", "usr/share/doc/tenure/changelog"),
    (NOTICES, "644", "usr/share/doc/tenure/THIRD-PARTY-NOTICES"),
    ("completions/tenure.bash", "644", "usr/share/bash-completion/completions/tenure"),
    ("completions/_tenure", "644", "usr/share/zsh/vendor-completions/_tenure"),
    ("completions/tenure.fish", "644", "usr/share/fish/vendor_completions.d/tenure.fish"),
];

/// Source name, file mode and install path of the Debian metadata files in `packaging/debian`.
const CONTROL_FILES: [(&str, &str, &str); 6] = [
    ("control", "644", "DEBIAN/control"),
    ("conffiles", "644", "DEBIAN/conffiles"),
    ("postinst", "755", "DEBIAN/postinst"),
    ("prerm", "755", "DEBIAN/prerm"),
    ("postrm", "755", "DEBIAN/postrm"),
    ("copyright", "644", "usr/share/doc/tenure/copyright"),
];

/// The build of the `tenure` binary to package.
pub(crate) enum Program {
    /// The release build that users install.
    Release,
    /// The binary that the tests have already built. Used only to test the packaging.
    Tested,
}

impl Program {
    fn file(&self) -> String {
        let profile = match self {
            Program::Release => "release",
            Program::Tested => "debug",
        };
        format!("{}/tenure", steps::target_dir(profile))
    }

    /// Returns the compression command for the tarball and the compression option for the Debian package. Releases are
    /// optimised for size, and test packages for speed.
    fn packing(&self) -> (&'static str, &'static str) {
        match self {
            Program::Release => ("gzip -9n", "-Zxz"),
            Program::Tested => ("gzip -1n", "-Znone"),
        }
    }
}

/// Builds the packages in `target/dist` and tests them. CI packages the binary that its tests built, which avoids a
/// release build.
pub(crate) fn dist(program: &Program) -> Result<(), Failed> {
    if let Program::Release = program {
        run("program", "cargo", &["build", "--release", "--locked", "-p", "tenure", "--all-features"])?;
    }
    let name = format!("tenure-{VERSION}-{}-{}", consts::ARCH, consts::OS);
    let files = format!("{OUT_DIR}/{name}");
    gather(&program.file(), &files)?;
    // Use the commit time as the timestamp, so that the packages are reproducible.
    let time = output(root(), "git", &["log", "-1", "--format=%ct"])?;
    let (gzip, compression) = program.packing();
    let tarball = tarball(&name, &time, gzip)?;
    let package = debian_package(&files, &time, compression)?;
    smoke_test(&["tar", "-xzf", &tarball, "-C"], &format!("{name}/tenure"), &format!("{name}/{NOTICES}"))?;
    smoke_test(&["dpkg-deb", "-x", &package], "usr/bin/tenure", &format!("usr/share/doc/tenure/{NOTICES}"))?;
    println!();
    for made in [&tarball, &package] {
        let bytes = fs::metadata(Path::new(root()).join(made)).map_err(|error| failed(made, &error))?.len();
        println!("{made}  {:.1} MB", bytes as f64 / 1e6);
    }
    image(&files)
}

fn gather(program: &str, files: &str) -> Result<(), Failed> {
    let (out, files) = (Path::new(root()).join(OUT_DIR), Path::new(root()).join(files));
    if out.exists() {
        fs::remove_dir_all(&out).map_err(|error| failed(OUT_DIR, &error))?;
    }
    fs::create_dir_all(files.join("completions")).map_err(|error| failed(OUT_DIR, &error))?;
    for from in iter::once(program).chain(COPIED_FILES) {
        let name = from.rsplit('/').next().unwrap_or(from);
        fs::copy(Path::new(root()).join(from), files.join(name)).map_err(|error| failed(from, &error))?;
    }
    for (name, args) in GENERATED_FILES {
        let text = output(root(), program, args)?;
        fs::write(files.join(name), text + "\n").map_err(|error| failed(name, &error))?;
    }
    fs::write(files.join(NOTICES), notices::text()?).map_err(|error| failed(NOTICES, &error))
}

fn tarball(name: &str, time: &str, gzip: &str) -> Result<String, Failed> {
    let (tarball, mtime) = (format!("{OUT_DIR}/{name}.tar.gz"), format!("--mtime=@{time}"));
    let same =
        ["--sort=name", "--format=gnu", "--owner=0", "--group=0", "--numeric-owner", "--mode=u=rwX,go=rX", &mtime];
    let line = [&same[..], &["-I", gzip, "-cf", &tarball, "-C", OUT_DIR, name]].concat();
    run("tarball", "tar", &line)?;
    Ok(tarball)
}

fn debian_package(files: &str, time: &str, compression: &str) -> Result<String, Failed> {
    for (from, table) in [(files, &INSTALLED_FILES[..]), ("packaging/debian", &CONTROL_FILES)] {
        for (name, mode, place) in table {
            output(
                root(),
                "install",
                &["-D", "-m", mode, &format!("{from}/{name}"), &format!("{STAGING_DIR}/{place}")],
            )?;
        }
    }
    for long in ["man/man1/tenure.1", "doc/tenure/changelog"] {
        output(root(), "gzip", &["-9n", &format!("{STAGING_DIR}/usr/share/{long}")])?;
    }
    let architecture = output(root(), "dpkg", &["--print-architecture"])?;
    let size = output(root(), "du", &["-sk", "--apparent-size", STAGING_DIR])?;
    let control = Path::new(root()).join(STAGING_DIR).join("DEBIAN/control");
    let text = fs::read_to_string(&control).map_err(|error| failed(STAGING_DIR, &error))?;
    let text = text
        // Debian sorts `0.3.0~rc1` before 0.3.0, and `0.3.0-rc1` after it.
        .replace("{version}", &VERSION.replacen('-', "~", 1))
        .replace("{architecture}", &architecture)
        .replace("{kibibytes}", size.split_whitespace().next().unwrap_or("0"))
        .replace("{glibc}", &glibc(files)?);
    fs::write(&control, text).map_err(|error| failed(STAGING_DIR, &error))?;
    let package = format!("{OUT_DIR}/tenure_{VERSION}_{architecture}.deb");
    let line = ["--root-owner-group", compression, "--build", STAGING_DIR, &package];
    run_with("Debian package", "dpkg-deb", &line, &[("SOURCE_DATE_EPOCH", time)])?;
    fs::remove_dir_all(Path::new(root()).join(STAGING_DIR)).map_err(|error| failed(STAGING_DIR, &error))?;
    Ok(package)
}

/// Returns the minimum glibc version that the binary needs, which is the newest version that its symbols refer to.
fn glibc(files: &str) -> Result<String, Failed> {
    let program = format!("{files}/tenure");
    let bytes = fs::read(Path::new(root()).join(&program)).map_err(|error| failed(&program, &error))?;
    let versions = bytes.split(|byte| *byte == 0).filter_map(|text| text.strip_prefix(b"GLIBC_2."));
    let newest = versions.filter_map(|minor| std::str::from_utf8(minor).ok()?.parse::<u32>().ok()).max();
    newest
        .map(|minor| format!("2.{minor}"))
        .ok_or_else(|| Failed(format!("cannot find a glibc version in the symbols of {program}")))
}

/// Unpacks a package outside the source tree, checks that it contains the licence notices, and runs its demo.
fn smoke_test(unpack: &[&str], program: &str, notices: &str) -> Result<(), Failed> {
    let place = env::temp_dir().join(format!("tenure-dist-{}", process::id()));
    let empty = place.join("empty");
    fs::create_dir_all(&empty)
        .map_err(|error| failed("cannot create a temporary directory to test the package", &error))?;
    let program = place.join(program).to_string_lossy().into_owned();
    let done = output(root(), unpack[0], &[&unpack[1..], &[&place.to_string_lossy()]].concat())
        .and_then(|_| fs::metadata(place.join(notices)).map_err(|error| failed(notices, &error)))
        .and_then(|_| output(&empty, &program, &["--version"]))
        .and_then(|version| Ok((version, output(&empty, &program, &["demo", "--seconds", "10"])?)));
    fs::remove_dir_all(&place)
        .map_err(|error| failed("cannot remove the temporary directory used to test the package", &error))?;
    let (version, demo) = done?;
    if version != format!("tenure {VERSION}") {
        return Err(Failed(format!(
            "the binary unpacked by `{}` reports {version}, but {VERSION} was expected",
            unpack.join(" ")
        )));
    }
    let summary = demo.rfind("\nsent ").map_or(demo.as_str(), |at| &demo[at..]);
    println!("\n--- unpacked by {}: {version}; its demo ended with:{summary}", unpack[0]);
    Ok(())
}

/// Builds the container image. If no image builder on this machine can pull the base image, prints the command to run
/// elsewhere instead.
fn image(files: &str) -> Result<(), Failed> {
    let dockerfile = include_str!("../../packaging/Dockerfile");
    let base = dockerfile.lines().find_map(|line| line.strip_prefix("FROM ")).unwrap_or_default();
    let tag = format!("tenure:{VERSION}");
    let mut reasons = String::new();
    // Podman and Buildah omit the health check unless they build in Docker's format.
    for (builder, format) in
        [("docker", &[][..]), ("podman", &["--format", "docker"]), ("buildah", &["--format", "docker"])]
    {
        match output(root(), builder, &["pull", base]) {
            Ok(_) => {
                run("image", builder, &[&["build"], format, &["-t", &tag, files]].concat())?;
                println!("{tag}  image built with {builder}");
                return Ok(());
            }
            Err(Failed(why)) => reasons += &format!("  {}\n", why.trim_end().replace('\n', " ")),
        }
    }
    println!(
        "\nNo image was built, because no image builder on this machine can pull {base}.\n{reasons}To build \
         it on a machine with Docker, run:\n  docker build -t {tag} {files}"
    );
    Ok(())
}

fn failed(what: &str, error: &io::Error) -> Failed {
    Failed(format!("{what}: {error}"))
}
