//! Runs the benchmarks, and provides the programs that they need.

use crate::{
    brokers, debian, edc, mongodb, pypi,
    released::{self, Profile},
    sinks,
    steps::{self, Failed, run_with},
};

/// A program that a benchmark needs besides the current build.
enum Need {
    /// An optimised binary of the release with this version.
    Release(&'static str),
    /// MongoDB, which is installed if necessary.
    MongoDb,
    /// MongoDB and MySQL, if they are already installed. Otherwise the benchmark reports what it leaves out.
    DatabasesIfInstalled,
    /// EDC's data plane, which is downloaded if necessary.
    EdcDataPlane,
    /// nginx and the load generator wrk, which are installed if necessary.
    Proxy,
    /// The message brokers and their own clients, which are installed if necessary.
    Brokers,
    /// MySQL, MariaDB, MinIO and DuckDB, which are installed if necessary.
    Sinks,
    /// Valgrind and PostgreSQL, which are installed if necessary.
    Valgrind,
    /// Python with the packages of `slow_feeds/script.py`, which are installed if necessary.
    Script,
}

const SCRIPT_PACKAGES: [(&str, &str); 4] =
    [("uvloop", "0.24.0"), ("orjson", "3.13.0"), ("asyncpg", "0.32.0"), ("aiohttp", "3.14.5")];
const SCRIPT_VARIABLE: &str = "TENURE_BENCH_PYTHON";

/// The latest release, with which the benchmarks compare the current build.
const REFERENCE: Need = Need::Release("0.5.0");
/// The release that the goals of `slow_feeds` and `failover` refer to.
const GOAL_REFERENCE: Need = Need::Release("0.3.0");

const BENCHMARKS: &[(&str, &[Need])] = &[
    ("slow_feeds", &[REFERENCE, GOAL_REFERENCE, Need::DatabasesIfInstalled, Need::Script]),
    ("many_tables", &[REFERENCE]),
    ("database_faults", &[REFERENCE]),
    ("large_fleet", &[REFERENCE]),
    ("copy", &[REFERENCE]),
    ("instructions", &[REFERENCE, Need::Valgrind]),
    ("failover", &[REFERENCE, GOAL_REFERENCE]),
    ("codecs", &[REFERENCE]),
    ("snapshot", &[REFERENCE, Need::DatabasesIfInstalled]),
    ("soak", &[REFERENCE]),
    ("insert_many", &[Need::MongoDb]),
    ("cold_start", &[]),
    ("dashboard", &[]),
    ("catalog", &[]),
    ("directors", &[]),
    ("dps", &[]),
    ("gateway", &[Need::Proxy]),
    ("edc", &[Need::EdcDataPlane]),
    ("brokers", &[Need::Brokers]),
    ("sinks", &[REFERENCE, Need::Sinks]),
];

/// The benchmarks that take an hour or more, and so run only when they are named.
const LONG_BENCHMARKS: [&str; 2] = ["snapshot", "soak"];

/// Builds and runs the named benchmark, or all except the long ones.
pub(crate) fn bench(only: Option<&str>) -> Result<(), Failed> {
    let names: Vec<&str> = BENCHMARKS.iter().map(|(name, _)| *name).collect();
    if let Some(only) = only.filter(|only| !names.contains(only)) {
        return Err(Failed(format!("unknown benchmark {only:?}; the benchmarks are: {}", names.join(", "))));
    }
    steps::check_open_files_limit();
    // Select the same packages for every benchmark, so that the libraries are built only once.
    let selected = [
        "bench",
        "--locked",
        "-p",
        "tenure",
        "-p",
        "tenure-connector-tests",
        "-p",
        "tenure-testbed",
        "--all-features",
        "--bench",
    ];
    let releases = std::env::var("TENURE_BENCH_RELEASES").ok();
    if only.is_none() {
        println!("these benchmarks take an hour or more, and run only when named: {}", LONG_BENCHMARKS.join(", "));
    }
    let is_chosen = |name: &str| only.map_or(!LONG_BENCHMARKS.contains(&name), |only| only == name);
    BENCHMARKS.iter().filter(|(name, _)| is_chosen(name)).try_for_each(|(name, needs)| {
        let programs = programs(needs, releases.as_deref())?;
        let env: Vec<_> = programs.iter().map(|(variable, path)| (variable.as_str(), path.as_str())).collect();
        run_with(name, "cargo", &[&selected[..], &[name]].concat(), &env)
    })
}

/// Fails if a record needs a tenth more instructions or allocations than the benchmark `instructions` has recorded.
pub(crate) fn check_costs() -> Result<(), Failed> {
    programs(&[Need::Valgrind], None)?;
    steps::check_open_files_limit();
    let args = ["bench", "--locked", "-p", "tenure", "--bench", "instructions"];
    run_with("instructions", "cargo", &args, &[("TENURE_BENCH_CONTESTANTS", "packed")])
}

/// Returns the environment variable and the path of each program, and builds or installs the program if necessary.
/// `releases` is the value of `TENURE_BENCH_RELEASES`, which replaces the releases in `needs`.
fn programs(needs: &[Need], releases: Option<&str>) -> Result<Vec<(String, String)>, Failed> {
    let (mut versions, mut programs) = (Vec::new(), Vec::new());
    for need in needs {
        match need {
            Need::Release(version) => versions.push(*version),
            Need::MongoDb => programs.push((mongodb::VARIABLE.to_owned(), mongodb::program()?)),
            Need::DatabasesIfInstalled => {
                programs.extend(mongodb::installed().map(|path| (mongodb::VARIABLE.to_owned(), path)));
                programs.extend(sinks::MYSQL.installed().map(|dir| (sinks::MYSQL.variable.to_owned(), dir)));
            }
            Need::Proxy => debian::require(&[("nginx", &["nginx"]), ("wrk", &["wrk"])])?,
            Need::Valgrind => debian::require(&[("valgrind", &["valgrind"]), debian::POSTGRESQL])?,
            Need::Script => {
                let python =
                    pypi::python_with_all(&SCRIPT_PACKAGES, "uvloop, orjson, asyncpg, aiohttp", SCRIPT_VARIABLE)?;
                programs.push((SCRIPT_VARIABLE.to_owned(), python));
            }
            Need::Sinks => programs.extend(sinks::for_benchmark()?),
            Need::Brokers => programs.extend(brokers::for_benchmark()?),
            Need::EdcDataPlane => {
                debian::require(&[debian::POSTGRESQL, debian::IP])?;
                let program = edc::data_plane();
                programs.push((program.variable.to_owned(), program.class_path(None)?));
            }
        }
    }
    match releases {
        Some("none") => versions.clear(),
        Some(listed) if !versions.is_empty() => versions = listed.split(',').map(str::trim).collect(),
        _ => {}
    }
    for version in versions {
        let release = released::named(version)?;
        programs.push((release.variable(), release.program(Profile::Release)?));
    }
    Ok(programs)
}
