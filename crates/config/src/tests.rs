use std::{path::PathBuf, time::Duration};

use clap::Parser;
use tenure_control::session::Timing;
use tenure_identity::secret::SecretSource;

use super::*;
use crate::node::ProcessKind;

#[derive(Parser)]
struct Up {
    #[command(flatten)]
    raw: RawConfig,
}

fn flags(arguments: &[&str]) -> RawConfig {
    Up::try_parse_from(std::iter::once("up").chain(arguments.iter().copied())).unwrap().raw
}

fn problems(words: &[&str]) -> Vec<String> {
    flags(words).check_as(ProcessKind::Node, || None).unwrap_err()
}

#[test]
fn the_default_configuration_is_a_single_node_on_loopback() {
    let config = flags(&[]).check().unwrap();
    assert_eq!(config.data, PathBuf::from("./tenure-data"));
    assert_eq!((config.api.to_string(), config.peer.to_string()), ("127.0.0.1:7070".into(), "127.0.0.1:7071".into()));
    assert_eq!((config.role, config.store, config.starts_per_second), (Role::All, StoreKind::Embedded, 500));
    assert_eq!(config.timing, Timing::default());
}

#[test]
fn flags_are_applied_to_the_configuration() {
    let words = "--data d --name n1 --api 127.0.0.1:0 --peer [::1]:0 --join a:1 --join b:2 --role worker --label zone=eu --label k= \
        --capacity 9 --log debug --log-format json --starts-per-second 7 --session-ttl 10s --renew 900ms";
    let config = flags(&words.split_whitespace().collect::<Vec<_>>()).check().unwrap();
    assert_eq!((config.name.as_str(), config.join.join(" "), config.role), ("n1", "a:1 b:2".into(), Role::Worker));
    assert_eq!(config.labels.into_iter().collect::<Vec<_>>(), [("k".into(), "".into()), ("zone".into(), "eu".into())]);
    assert_eq!((config.capacity, config.flows, config.log_format), (Some(9), vec![], LogFormat::Json));
    assert_eq!((config.timing.ttl, config.timing.renew), (Duration::from_secs(10), Duration::from_millis(900)));
}

#[test]
fn the_bootstrap_timeout_comes_from_the_flag_then_the_file_then_the_default() {
    let timeout = |words: &[&str], file: &str| {
        flags(words).or(RawConfig::from_text("tenure.toml", file).unwrap()).check().unwrap().bootstrap_timeout.as_secs()
    };
    let file = "bootstrap-timeout = \"2m\"";
    assert_eq!([timeout(&["--bootstrap-timeout", "30s"], file), timeout(&[], file), timeout(&[], "")], [30, 120, 600]);
}

#[test]
fn the_shutdown_timeout_comes_from_the_flag_then_the_file_and_has_a_range() {
    let timeout = |words: &[&str], file: &str| {
        flags(words).or(RawConfig::from_text("tenure.toml", file).unwrap()).check().unwrap().shutdown_timeout.as_secs()
    };
    let file = "shutdown-timeout = \"110s\"";
    assert_eq!([timeout(&["--shutdown-timeout", "5s"], file), timeout(&[], file), timeout(&[], "")], [5, 110, 25]);
    for span in ["4s", "2h"] {
        assert!(problems(&["--shutdown-timeout", span])[0].ends_with("it must be 5s to 3600s"), "{span}");
    }
}

#[test]
fn the_data_listen_flag_overrides_the_data_port_in_the_file_and_is_ignored_by_a_worker() {
    let port = |words: &[&str]| {
        let file = RawConfig::from_text("tenure.toml", "dps.data = '127.0.0.1:1'").unwrap();
        flags(words).or(file).check().unwrap().dps.data.map(|address| address.port())
    };
    assert_eq!((port(&[]), port(&["--data-listen", "127.0.0.1:2"])), (Some(1), Some(2)));
    assert_eq!(port(&["--data-listen", "127.0.0.1:2", "--role", "worker", "--join", "a:1"]), None);
}

#[test]
fn the_default_timeouts_scale_with_the_session_ttl() {
    let millis = |words: &[&str]| {
        let timing = flags(&[&["--session-ttl", "30s"], words].concat()).check().unwrap().timing;
        (timing.valid.as_millis(), timing.rpc_timeout.as_millis())
    };
    assert_eq!(millis(&[]), (21_000, 4800));
    assert_eq!(millis(&["--rpc-timeout", "500ms"]), (21_000, 500));
    assert_eq!(millis(&["--session-valid", "5s"]), (5000, 2000));
}

#[test]
fn all_configuration_errors_are_reported_together() {
    let reported = problems(
        &"--name N! --api 0.0.0.0:7070 --peer x --join nowhere --store etcd://h --label zone --starts-per-second 0 --log a=b=c --session-ttl 3s"
            .split(' ')
            .collect::<Vec<_>>(),
    );
    let starts = [
        "store: etcd",
        "peer: \"x\"",
        "api: 0.0.0.0:7070",
        "name: \"N!\"",
        "T1:",
        "label: \"zone\"",
        "join: \"nowhere\"",
        "advertise:",
        "starts-per-second: 0",
        "log:",
    ];
    assert_eq!(reported.len(), starts.len(), "{reported:#?}");
    for (reported, start) in reported.iter().zip(starts) {
        assert!(reported.starts_with(start), "{reported} / {start}");
    }
}

#[test]
fn a_non_loopback_address_without_a_secret_requires_the_insecure_flag() {
    assert!(problems(&["--api", "0.0.0.0:7070"])[0].contains("--insecure"));
    assert!(problems(&["--peer", "10.0.0.1:7071"])[0].contains("--insecure"));
    assert!(flags(&["--api", "10.0.0.1:7070", "--insecure"]).check().unwrap().insecure);
    assert!(flags(&["--api", "localhost:1", "--peer", "[::1]:2"]).check().is_ok());
}

#[test]
fn a_non_loopback_address_is_allowed_with_a_strong_cluster_secret() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("secret");
    let given = |text: &str| {
        std::fs::write(&file, text).unwrap();
        flags(&["--api", "10.0.0.1:7070", "--peer", "10.0.0.1:7071", "--secret-file", file.to_str().unwrap()])
    };
    let config = given("0123456789abcdef0123456789abcdef\n").check().unwrap();
    assert_eq!(config.secret, Some(SecretSource::File(file.clone())));
    assert!(given("hunter2").check().unwrap_err()[0].starts_with("secret-file: "));
    let twice = RawConfig { secret: Some(tenure_identity::secret::Secrets::parse("")), ..given("") };
    assert!(twice.check().unwrap_err()[0].contains("use only one of them"));
}

#[test]
fn invalid_bootstrap_options_are_rejected() {
    assert!(problems(&["--bootstrap-expect", "3"])[0].contains("--join"));
    assert!(problems(&["--bootstrap-expect", "0"])[0].starts_with("bootstrap-expect: "));
    let config = flags(&["--bootstrap-expect", "3", "--join", "a:1,b:1", "--ephemeral"]).check().unwrap();
    assert_eq!((config.bootstrap_expect, config.ephemeral), (Some(3), true));
    assert!(problems(&["--force-new-cluster", "--role", "worker", "--join", "a:1"])[0].starts_with("force-new"));
}

#[test]
fn a_wildcard_listen_address_needs_a_detected_or_configured_advertise_address() {
    let everywhere = || flags(&["--api", "0.0.0.0:7070", "--insecure"]);
    assert!(everywhere().check_as(ProcessKind::Node, || None).unwrap_err()[0].starts_with("advertise:"));
    let config = everywhere().check_as(ProcessKind::Node, || Some([10, 0, 1, 7].into())).unwrap();
    assert_eq!(config.advertised_address(config.api), "10.0.1.7:7070");
    let config = flags(&["--api", "0.0.0.0:7070", "--insecure", "--advertise", "h7"]).check().unwrap();
    assert_eq!(config.advertised_address(config.api), "h7:7070");
    assert_eq!(flags(&[]).check().unwrap().advertised_address(([127, 0, 0, 1], 9).into()), "127.0.0.1:9");
}

#[test]
fn options_that_conflict_with_the_store_type_or_the_node_role_are_rejected() {
    let alone = ["--store", "postgres://h/d", "--join", "h:7071", "--bootstrap-expect", "3", "--force-new-cluster"];
    let refused = |arguments: &[&str]| {
        problems(arguments).iter().filter(|why| why.contains("not used with a database store")).count()
    };
    assert_eq!((refused(&alone), refused(&[&alone[..], &["--role", "worker"]].concat())), (3, 2));
    assert!(problems(&["--store", "sqlite"])[0].contains("expected embedded ("));
    assert!(problems(&["--role", "worker"])[0].contains("--join"));
    assert!(problems(&["--role", "worker", "--join", "h:1", "--flows", "f.yaml"])[0].starts_with("flows:"));
}

#[test]
fn flags_take_precedence_over_the_file() {
    let file = RawConfig::from_text(
        "tenure.toml",
        "name = \"n9\"\ncapacity = 5\nlabel = { zone = \"eu\" }\njoin = [\"h:1\"]\nsession-ttl = \"6s\"\n[exec.date]\ncommand = [\"date\", \"+%s\"]\n[connection-limits]\n\"feed.example\" = \"8/s\"\n",
    )
    .unwrap();
    let config = flags(&["--name", "n1"]).or(file).check().unwrap();
    assert_eq!((config.name.as_str(), config.capacity), ("n1", Some(5)));
    assert_eq!(config.labels["zone"], "eu");
    assert_eq!(config.timing.ttl, Duration::from_secs(6));
    assert_eq!(config.exec["date"], ["date", "+%s"]);
    assert_eq!(config.connection_limits["feed.example"].to_string(), "8/s");
}

#[test]
fn an_error_in_the_file_is_reported_with_its_line_and_column() {
    let wrong = |text: &str| RawConfig::from_text("tenure.toml", text).unwrap_err().remove(0);
    let table = [
        (
            "name = \"n1\"\nnmae = \"n2\"\n",
            "tenure.toml:2:1: unknown key `nmae`; did you mean `name`? Valid names: data, spool,",
        ),
        ("capacity = \"big\"", "tenure.toml:1:12: expected a whole number, found string \"big\""),
        ("role = \"boss\"", "tenure.toml:1:8: unknown name `boss`; valid names: all, server, worker"),
        ("[exec.x]\ncomand = []", "tenure.toml:2:1: unknown key `comand`; did you mean `command`?"),
        ("renew = \"soon\"", "tenure.toml:1:9: \"soon\" is not a duration"),
        ("name = \n", "tenure.toml:1:8: malformed TOML:"),
        (
            "[connection-limits]\nh = \"8\"",
            "tenure.toml:2:5: \"8\" is not a connection limit; write one such as 8/s or 300/5m",
        ),
        ("label = 3", "tenure.toml:1:9: labels must be a table"),
    ];
    for (text, start) in table {
        assert!(wrong(text).starts_with(start), "{}\n{start}", wrong(text));
    }
}

#[test]
fn a_missing_config_file_is_an_error_if_it_was_named_explicitly() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("none.toml");
    let raw = RawConfig { config: Some(path.clone()), ..RawConfig::default() };
    assert!(raw.with_file().unwrap_err()[0].starts_with(&path.display().to_string()));
}

#[test]
fn the_zone_is_added_to_the_labels_unless_it_is_empty_or_one_of_them() {
    let labels = |words: &[&str]| {
        let labels = flags(words).check().unwrap().labels.into_iter();
        Vec::from_iter(labels.map(|(key, value)| format!("{key}={value}"))).join(" ")
    };
    assert_eq!(labels(&["--zone", "a", "--label", "rack=7"]), "rack=7 zone=a");
    assert_eq!(labels(&["--zone", "a", "--label", "zone=b"]), "zone=b");
    assert_eq!(labels(&["--zone", ""]), "");
}

#[test]
fn labels_log_levels_and_paths_are_normalized() {
    let config = flags(&["--label", "zone=eu, rack = r7", "--log", "WARNING,tenure=Warning", "--data", "~/t"]);
    let config = config.check().unwrap();
    assert_eq!(
        config.labels.into_iter().collect::<Vec<_>>(),
        [("rack".into(), "r7".into()), ("zone".into(), "eu".into())]
    );
    assert_eq!(config.log, "warn,tenure=warn");
    assert_eq!(config.data, PathBuf::from(std::env::var("HOME").unwrap()).join("t"));
}

#[test]
fn the_session_timeout_example_in_the_manual_is_valid() {
    let manual = tenure_testbed::manual::read("docs/operate/deploy.md");
    let line = manual.lines().find_map(|line| line.strip_prefix("tenure up ")).unwrap();
    let config = flags(&line.split_whitespace().collect::<Vec<_>>()).check().unwrap();
    assert_eq!(config.timing.ttl, Duration::from_millis(3300));
}

#[test]
fn the_spool_is_in_the_data_directory_by_default() {
    let spool = |words: &[&str], file: &str| {
        let config = flags(words).or(RawConfig::from_text("tenure.toml", file).unwrap()).check().unwrap();
        (config.spool, config.spool_limit)
    };
    assert_eq!(spool(&["--data", "d"], ""), ("d/spool".into(), 1 << 30));
    assert_eq!(spool(&[], "spool = 's'\nspool-limit = 0"), ("s".into(), 0));
    assert_eq!(spool(&["--spool", "t"], "spool = 's'\nspool-limit = '1 MiB'"), ("t".into(), 1 << 20));
    assert!(problems(&["--spool-limit", "500"])[0].contains("at least 1MiB"));
}

#[test]
fn a_byte_size_is_parsed_with_decimal_or_binary_units() {
    for (text, bytes) in [("7", 7), ("7 B", 7), ("2kb", 2000), ("5M", 5_000_000), ("1.5GiB", 3 << 29), ("1Ti", 1 << 40)]
    {
        assert_eq!(text.parse(), Ok(ByteSize(bytes)), "{text}");
    }
    for text in ["", "GiB", "-1", "0.2", "1iB", "1e9", "1,5G", "1.2.3M", "99999999TiB"] {
        assert!(text.parse::<ByteSize>().is_err(), "{text}");
    }
}
