//! The binaries of earlier releases, which the compatibility tests and the benchmarks run alongside the current one.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::Stdio,
};

use crate::steps::{self, Failed, root, run, run_with};

/// An earlier release.
pub(crate) struct Release {
    pub(crate) version: &'static str,
    commit: &'static str,
    /// The cargo features that the tests of this release need.
    features: &'static [&'static str],
}

/// How a release is built. Each profile has its own cached binary.
#[derive(Clone, Copy)]
pub(crate) enum Profile {
    /// Without optimisation or unused features, which is the quickest to build. The tests use this profile.
    Unoptimised,
    /// With the `release` profile and all features, like the release's packages. The benchmarks use this profile.
    Release,
}

/// All releases, oldest first.
pub(crate) const RELEASES: &[Release] = &[
    Release { version: "0.1.0", commit: "e3270f691d0a2a20f458ba33c24551dce0f9dbe9", features: &[] },
    Release { version: "0.2.0", commit: "585f7613d493905171510ac17f147198375fc1b9", features: &[] },
    Release { version: "0.3.0", commit: "2b65e3eba34e293d0641df535e993578ce9ae2cc", features: &[] },
    Release { version: "0.4.0", commit: "74821bf43a9e6291f5bec7d5bc72645ed4967a83", features: &[] },
    Release {
        version: "0.5.0",
        commit: "87dd0e3e3efa50a6a779ff7ec58fb15bd349b1bc",
        features: &["kafka", "mongodb", "mqtt", "mysql", "nats", "s3"],
    },
];

/// Returns the release with the given version.
pub(crate) fn named(version: &str) -> Result<&'static Release, Failed> {
    RELEASES.iter().find(|release| release.version == version).ok_or_else(|| {
        let known: Vec<&str> = RELEASES.iter().map(|release| release.version).collect();
        Failed(format!("unknown release {version:?}; the releases are: {}", known.join(", ")))
    })
}

impl Release {
    /// Returns the name of the modules that hold the tests of this release, such as `release_0_3_0`.
    pub(crate) fn module(&self) -> String {
        format!("release_{}", self.version.replace('.', "_"))
    }

    /// Returns the name of the environment variable that holds the path of the binary. Setting it skips the build.
    pub(crate) fn variable(&self) -> String {
        format!("TENURE_{}", self.module().to_uppercase())
    }

    /// Whether [`Release::program`] can provide the binary. It can if the binary already exists, or if the release's
    /// git commit is available to build from.
    pub(crate) fn is_available(&self, profile: Profile) -> bool {
        let mut git = steps::command("git");
        git.args(["cat-file", "-e", &format!("{}^{{commit}}", self.commit)]).current_dir(root()).stderr(Stdio::null());
        self.existing(profile).is_some() || git.status().is_ok_and(|status| status.success())
    }

    /// Returns instructions for making this release available.
    pub(crate) fn remedy(&self) -> String {
        format!("run `git fetch --unshallow`, or set {} to its binary", self.variable())
    }

    /// Returns the absolute path of the binary, building it from the git history on first use.
    pub(crate) fn program(&self, profile: Profile) -> Result<String, Failed> {
        if !self.is_available(profile) {
            let Release { version, commit, .. } = self;
            return Err(Failed(format!("this clone lacks commit {commit} of release {version}; {}", self.remedy())));
        }
        let program = self.existing(profile).map_or_else(|| self.build(profile), Ok)?;
        match program.canonicalize() {
            Ok(program) => Ok(program.to_string_lossy().into_owned()),
            Err(error) => Err(Failed(format!("{} is {}: {error}", self.variable(), program.display()))),
        }
    }

    fn existing(&self, profile: Profile) -> Option<PathBuf> {
        let named = std::env::var_os(self.variable()).filter(|path| !path.is_empty()).map(PathBuf::from);
        // The tests and the benchmarks read the same variable. An unoptimised release would make the current build
        // look faster than it is.
        let named = named.filter(|path| matches!(profile, Profile::Unoptimised) || !self.is_built_for_tests(path));
        named.or_else(|| Some(self.cached(profile)).filter(|path| path.is_file()))
    }

    /// Whether `path` leads to the tests' cached binary.
    fn is_built_for_tests(&self, path: &Path) -> bool {
        let cached = self.cached(Profile::Unoptimised).canonicalize();
        cached.is_ok_and(|cached| path.canonicalize().is_ok_and(|path| path == cached))
    }

    fn cached(&self, profile: Profile) -> PathBuf {
        let suffix = match profile {
            Profile::Unoptimised => "",
            Profile::Release => "-optimised",
        };
        Path::new(&steps::target_dir("released")).join(format!("tenure-{}{suffix}", self.version))
    }

    /// Builds the release in a separate directory that is removed afterwards.
    fn build(&self, profile: Profile) -> Result<PathBuf, Failed> {
        let failed = |error: io::Error| Failed(format!("release {}: {error}", self.version));
        let (step, source) =
            (format!("release {}", self.version), format!("{}/{}", steps::target_dir("released"), self.commit));
        let (archive, dir) = (format!("{source}/source.tar"), Path::new(root()).join(&source));
        fs::create_dir_all(&dir).map_err(failed)?;
        run(&format!("{step}: archive"), "git", &["archive", "-o", &archive, self.commit])?;
        run(&format!("{step}: sources"), "tar", &["-xf", &archive, "-C", &source])?;
        let (manifest, target) = (format!("{source}/Cargo.toml"), format!("{source}/target"));
        let mut line = vec!["build", "--locked", "-p", "tenure", "--manifest-path", &manifest, "--target-dir", &target];
        let built = match profile {
            Profile::Unoptimised => {
                let settings =
                    ["profile.dev.opt-level=0", "profile.dev.debug=false", "profile.dev.package.'*'.opt-level=0"];
                line.extend(settings.into_iter().flat_map(|setting| ["--config", setting]));
                line.extend(self.features.iter().flat_map(|feature| ["--features", feature]));
                "target/debug/tenure"
            }
            Profile::Release => {
                line.extend(["--release", "--all-features"]);
                "target/release/tenure"
            }
        };
        run_with(&step, "cargo", &line, &[("CARGO_INCREMENTAL", "0")])?;
        fs::rename(dir.join(built), self.cached(profile)).map_err(failed)?;
        fs::remove_dir_all(dir).map_err(failed)?;
        Ok(self.cached(profile))
    }
}
