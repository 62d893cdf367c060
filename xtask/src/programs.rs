//! Finds or downloads the servers, tools and earlier releases that the tests run.

use crate::{
    brokers, debian, deploy, dynamodb, edc,
    gate::Tier,
    interop, mongodb, pelicanfs,
    released::{Profile, RELEASES},
    sinks,
    steps::{self, Failed},
};

/// The programs that were found, and the tests that cannot run without the others.
#[derive(Default)]
pub(crate) struct Programs {
    /// The environment variables that point the tests to the programs.
    pub(crate) env: Vec<(String, String)>,
    /// Tests whose names contain one of these are skipped.
    skipped: Vec<String>,
    /// A description of each group of skipped tests, and how to run it.
    pub(crate) left_out: Vec<String>,
}

impl Programs {
    /// Whether the programs that the test needs were found.
    pub(crate) fn can_run(&self, test: &str) -> bool {
        !self.skipped.iter().any(|name| test.contains(name))
    }

    /// Checks for the system packages, and installs them if that is allowed. Then finds the other programs. Without
    /// `may_download`, the tests of a missing optional program are skipped.
    pub(crate) fn find(&mut self, tier: Tier, may_download: bool, for_clusters: bool) -> Result<(), Failed> {
        steps::check_open_files_limit();
        debian::require(&[debian::FOR_TESTS, debian::BROKERS, debian::MARIADB].concat())?;

        // DynamoDB Local and MongoDB are not free software and Debian does not package them, so they are downloaded
        // only on request.
        if may_download {
            dynamodb::program()?;
            mongodb::program()?;
        }
        for (module, name, variable, program) in [
            ("dynamodb", "DynamoDB", dynamodb::VARIABLE, dynamodb::installed()),
            ("mongodb", "MongoDB", mongodb::VARIABLE, mongodb::installed()),
        ] {
            match program {
                Some(program) => self.set(variable, &program),
                None => self.skip(module, &format!("the tests that need {name}: run `cargo xtask {module}` first")),
            }
        }

        for programs @ sinks::SinkPrograms { title, task, .. } in [sinks::MYSQL, sinks::MINIO] {
            match if may_download { Some(programs.install()?) } else { programs.installed() } {
                Some(dir) => self.set(programs.variable, &dir),
                None => {
                    self.skip(programs.tests, &format!("the tests that need {title}: run `cargo xtask {task}` first"))
                }
            }
        }

        // Only the cluster tests need the remaining programs.
        if !for_clusters {
            return Ok(());
        }
        self.set(pelicanfs::VARIABLE, &pelicanfs::python()?);
        for program in [edc::control_plane(), brokers::kafka()] {
            self.set(program.variable, &program.class_path(None)?);
        }
        if tier == Tier::Gate {
            self.skip(edc::TRACTUS_X_TESTS, "the tests with Tractus-X: add --full");
        } else {
            for program in edc::tractus_x() {
                self.set(program.variable, &program.class_path(None)?);
            }
        }
        self.skip(edc::CONFORMANCE_TESTS, "the official DPS test kit and EDC 0.18: `cargo xtask conformance`");
        self.skip(interop::TESTS, "the sources against other people's servers: `cargo xtask interop`");

        match if may_download { Some(deploy::tools()?) } else { deploy::installed() } {
            Some(tools) => self.set(deploy::VARIABLE, &tools),
            None => self.skip(
                "deploy_tools",
                "the tests of the Compose file, the Helm chart and the monitoring files: run `cargo xtask deploy` first",
            ),
        }

        for (age, release) in RELEASES.iter().rev().enumerate() {
            let what = format!("the compatibility tests with release {}", release.version);
            if age > 0 && tier == Tier::Gate {
                self.skip(&release.module(), &format!("{what}: add --full"));
            } else if may_download || release.is_available(Profile::Unoptimised) {
                self.set(&release.variable(), &release.program(Profile::Unoptimised)?);
            } else {
                self.skip(&release.module(), &format!("{what}: {}", release.remedy()));
            }
        }
        Ok(())
    }

    fn set(&mut self, variable: &str, value: &str) {
        self.env.push((variable.to_owned(), value.to_owned()));
    }

    fn skip(&mut self, name: &str, explanation: &str) {
        self.skipped.push(name.to_owned());
        self.left_out.push(explanation.to_owned());
    }
}
