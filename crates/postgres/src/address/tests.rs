//! Tests of how connection strings are parsed, and of which parts appear in messages.

use std::fmt::Write as _;

use proptest::prelude::*;

use super::*;

/// Returns the text that a user would see: the address, or the error.
fn shown(text: &str) -> String {
    Address::parse_without_files(text).map_or_else(|wrong| wrong.0, |address| address.to_string())
}

fn password(text: &str) -> Option<Vec<u8>> {
    Address::parse_without_files(text).ok()?.secrets().0.map(<[u8]>::to_vec)
}

#[test]
fn common_url_and_keyword_forms_of_a_connection_string_are_parsed() {
    for text in [
        "postgres://u:p@h:1/d",
        "postgresql://u:p@h:1/d",
        "POSTGRES://u:p@h:1/d",
        "\u{feff}PostgreSQL://u:p@h:1/d\r\n",
        " \"postgres://u:p@h:1/d\"\n",
        "'postgres://u:p@h:1/d'",
        "postgres://h/d?user=u&password=p&port=1",
        "postgres:///?host=h&port=1&dbname=d&password=p",
        "host=h port=1 dbname=d user=u password=p",
        "host = 'h' port='1' dbname=d password='p'",
    ] {
        assert_eq!((shown(text), password(text)), ("h:1/d".into(), Some(b"p".to_vec())), "{text}");
    }
    assert_eq!(shown("postgres://%2Frun%2Fpg/d"), "/run/pg:5432/d");
    assert_eq!(password(r"host=h password='it\'s \\ a b'"), Some(br"it's \ a b".to_vec()));
    assert_eq!(password("postgres://u:%40%2f100%@h/d"), Some(b"@/100%".to_vec()));
}

#[test]
fn multiple_hosts_take_either_one_port_each_or_one_shared_port() {
    assert_eq!(shown("postgres://a,b:2,[::1]:3/d"), "a:5432,b:2,::1:3/d");
    assert_eq!(shown("host=a,b port=1,2 dbname=d"), "a:1,b:2/d");
    assert_eq!(shown("host=a,b port=7 hostaddr=127.0.0.1,::1"), "a:7,b:7/");
    assert!(shown("host=a,b port=1,2,3").contains("port and host list different numbers"));
    assert!(shown("host=a,b hostaddr=::1").contains("the same number"));
    assert!(shown("postgres:///d").contains("names no host"));
}

#[test]
fn libpq_parameters_that_a_sink_does_not_need_are_accepted() {
    let idle = "client_encoding=latin1&gssencmode=prefer&krbsrvname=x&fallback_application_name=x&keepalives=0";
    assert_eq!(
        shown(&format!("postgres://h/d?{idle}&target_session_attrs=primary&channel_binding=prefer")),
        "h:5432/d"
    );
    assert_eq!(shown("postgres://h/d?ssl=true&passfile="), "h:5432/d");
}

#[test]
fn an_unsupported_or_invalid_parameter_is_named_in_the_error() {
    for (parameter, named) in [
        ("sslmod=require", "unknown parameter in the connection string: sslmod"),
        ("passfile=/x", "passfile: it is supported only for the store"),
        ("gssencmode=require", "gssencmode must be one of: disable, prefer"),
        ("sslmode=on", "sslmode must be one of: disable, allow,"),
        (
            "target_session_attrs=standby",
            "target_session_attrs must be one of: any, read-write, primary (a sink needs a server that \
             accepts writes)",
        ),
        ("connect_timeout=soon", "connect_timeout must be a number"),
        ("port=http", "a port is not a number"),
        ("sslrootcert=system&sslmode=require", "sslmode=verify-full"),
        ("sslcert=/x", "sslcert and sslkey"),
    ] {
        for text in [format!("postgres://h/d?{parameter}"), format!("host=h {}", parameter.replace('&', " "))] {
            assert!(shown(&text).contains(named), "{text}: {}", shown(&text));
        }
    }
}

#[test]
fn iam_authentication_requires_tls_and_a_user_without_a_password() {
    let requires_tls = |text| Address::parse_without_files(text).unwrap().secrets().1;
    assert!(requires_tls("postgres://u@h/d?aws_iam=true") && !requires_tls("postgres://u@h/d?aws_iam=false"));
    for (text, named) in [
        ("postgres://u@h/d?aws_iam=true&sslmode=prefer", "needs sslmode=require"),
        ("postgres://u@h/d?aws_iam=true&sslmode=disable", "needs sslmode=require"),
        ("host=/run/postgresql user=u aws_iam=true", "needs TLS"),
        ("postgres://h/d?aws_iam=true", "needs a user"),
        ("postgres://u:p@h/d?aws_iam=true", "remove the password"),
        ("postgres://u@h/d?aws_iam=yes", "aws_iam must be one of: true, false"),
        ("postgres://u@h/d?aws_region=eu-west-1", "aws_region needs aws_iam=true"),
    ] {
        assert!(shown(text).contains(named), "{text}: {}", shown(text));
    }
}

#[test]
fn an_unescaped_url_delimiter_is_rejected_if_it_makes_the_password_ambiguous() {
    for text in ["postgres://u:p@ss@h/d", "postgres://u:12/34@h/d", "postgres://h/d?user=me@work&password=p"] {
        assert!(shown(text).contains("write `@` as %40"), "{text}: {}", shown(text));
    }
    // A password may contain unescaped `/`, `?` and `#` if the URL is still unambiguous. Earlier releases accepted such
    // URLs too.
    assert_eq!(password("postgres://u:a/b?c#d@h/d"), Some(b"a/b?c#d".to_vec()));
}

#[test]
fn a_missing_root_certificate_file_is_named_in_the_error() {
    let missing = |mode| Address::parse(&format!("postgres://h/d?sslmode={mode}&sslrootcert=/no/ca.pem")).err();
    assert!(missing("require").unwrap().detail.contains("/no/ca.pem"));
    assert_eq!(missing("prefer"), None, "a mode that allows unencrypted connections does not need the file");
}

#[test]
fn a_renewed_certificate_is_read_when_its_file_has_changed() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let renewed = |content: &str, at: u64| {
        std::fs::write(file.path(), content).unwrap();
        file.as_file().set_modified(std::time::UNIX_EPOCH + Duration::from_secs(at)).unwrap();
    };
    let certificate = rcgen::generate_simple_self_signed(["h".to_owned()]).unwrap().cert.pem();
    renewed(&certificate, 1);
    let text = format!("postgres://h/d?sslmode=verify-ca&sslrootcert={}", file.path().display());
    let address = Address::parse(&text).unwrap();
    renewed("half of it", 2);
    assert!(address.tls.connector().err().unwrap().contains("contains no certificate"));
    renewed(&certificate, 3);
    assert!(address.tls.connector().is_ok());
}

/// Returns the three-character substrings of `password` that appear in `shown`, ignoring those that any message might
/// contain.
fn leaked(password: &str, shown: &str) -> Vec<String> {
    let characters: Vec<char> = password.chars().collect();
    let pieces = characters.windows(3).map(String::from_iter);
    pieces.filter(|piece| piece.contains(['Q', 'X', 'Z', 'ß']) && shown.contains(piece.as_str())).collect()
}

proptest! {
    #[test]
    fn no_part_of_a_password_appears_in_an_address_or_an_error(password in r#"[QXZß12@:/?#&=%'"\\ ,\[\]]{0,16}"#) {
        for text in [
            format!("postgres://u:{password}@h/d"),
            format!("postgres://{password}@h/d?sslmode=disable"),
            format!("postgres://h/d?password={password}&user=u"),
            format!("host=h password={password} dbname=d"),
            format!("host=h password='{password}' dbname=d"),
            format!("\"{password}\""),
        ] {
            let shown = shown(&text);
            prop_assert_eq!(leaked(&password, &shown), Vec::<String>::new(), "{}: {}", text, shown);
        }
    }

    #[test]
    fn a_correctly_escaped_password_is_parsed_unchanged(meant in r#"[QXZß12@:/?#&=%'"\\ ,\[\]]{1,16}"#) {
        let mut escaped = String::new();
        for byte in meant.bytes() {
            write!(escaped, "%{byte:02x}").unwrap();
        }
        let quoted = meant.replace('\\', r"\\").replace('\'', r"\'");
        for text in [format!("postgres://u:{escaped}@h/d"), format!("host=h dbname=d password='{quoted}'")] {
            prop_assert_eq!(password(&text), Some(meant.clone().into_bytes()), "{}", &text);
            prop_assert_eq!(shown(&text), "h:5432/d", "{}", text);
        }
    }

    #[test]
    fn an_unescaped_password_is_either_rejected_or_parsed_intact(meant in r#"[QXZß12@:/?#&=' ,]{1,16}"#) {
        if let Some(arrived) = password(&format!("postgres://u:{meant}@h/d")) {
            prop_assert_eq!(arrived, meant.into_bytes());
        }
    }
}
