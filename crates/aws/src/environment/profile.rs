//! Reads profiles from the AWS CLI's files, `~/.aws/credentials` and `~/.aws/config`.

use std::{collections::BTreeMap, fs, io, path::PathBuf};

use super::{Environment, Misconfigured};
use crate::credentials::Credentials;

/// The settings of one profile, merged from both files. The credentials file takes precedence over the config file.
#[derive(Clone)]
pub(crate) struct Profile {
    pub(crate) name: String,
    settings: BTreeMap<String, String>,
    /// The contents of the config file and of the credentials file.
    #[cfg_attr(not(feature = "profiles"), expect(dead_code, reason = "only aws-config reads other profiles"))]
    pub(crate) files: [String; 2],
}

/// Settings that mark a profile which needs a browser, an external program or a second request. Each has a description
/// for error messages.
const INDIRECT_KINDS: &[(&str, &str)] = &[
    ("role_arn", "assumes a role"),
    ("sso_session", "signs in with SSO"),
    ("sso_start_url", "signs in with SSO"),
    ("credential_process", "runs an external program"),
];

impl Profile {
    /// Reads the profile named by `AWS_PROFILE`, or else `default`. Returns `None` if the default profile does not
    /// exist.
    pub(crate) fn read(environment: &Environment) -> Result<Option<Profile>, Misconfigured> {
        let named = environment.get("AWS_PROFILE");
        let name = named.as_deref().unwrap_or("default");
        let (mut settings, mut files) = (None, <[String; 2]>::default());
        for ((variable, default_path, section), contents) in [
            (
                "AWS_CONFIG_FILE",
                ".aws/config",
                if name == "default" { name.to_owned() } else { format!("profile {name}") },
            ),
            ("AWS_SHARED_CREDENTIALS_FILE", ".aws/credentials", name.to_owned()),
        ]
        .into_iter()
        .zip(&mut files)
        {
            let Some(path) = file_path(environment, variable, default_path) else { continue };
            let text = match fs::read_to_string(&path) {
                Ok(text) => text,
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(Misconfigured(format!("cannot read {}: {error}", path.display()))),
            };
            if let Some(found) = parse_section(&text, &section) {
                settings.get_or_insert_with(BTreeMap::new).extend(found);
            }
            *contents = text;
        }
        match settings {
            Some(settings) => Ok(Some(Profile { name: name.to_owned(), settings, files })),
            None if named.is_none() => Ok(None),
            None => Err(Misconfigured(format!(
                "AWS_PROFILE names the profile {name}, which is in neither ~/.aws/credentials nor ~/.aws/config"
            ))),
        }
    }

    pub(crate) fn get(&self, setting: &str) -> Option<String> {
        self.settings.get(setting).filter(|value| !value.is_empty()).cloned()
    }

    /// Returns the setting that makes this profile more than a set of keys, and a description of what the profile does.
    pub(crate) fn indirect_kind(&self) -> Option<(&'static str, &'static str)> {
        INDIRECT_KINDS.iter().copied().find(|(setting, _)| self.get(setting).is_some())
    }

    /// Returns the profile's access keys, if it has any.
    pub(crate) fn credentials(&self) -> Result<Option<Credentials>, Misconfigured> {
        let name = &self.name;
        if let Some((setting, kind)) = self.indirect_kind() {
            return Err(Misconfigured(format!(
                "the AWS profile {name} {kind} ({setting}), which needs a build of Tenure with the cargo feature `s3`; \
                 install that build, or set AWS_PROFILE to a profile that has an aws_access_key_id"
            )));
        }
        if self.get("login_session").is_some() {
            return Err(Misconfigured(format!(
                "the AWS profile {name} signs in with a browser (login_session), which Tenure does not support; set \
                 AWS_PROFILE to another profile"
            )));
        }
        match (self.get("aws_access_key_id"), self.get("aws_secret_access_key")) {
            (Some(id), Some(secret)) => Ok(Some(Credentials::new(id, secret, self.get("aws_session_token")))),
            (None, None) => Ok(None),
            (id, _) => {
                let missing = if id.is_some() { "aws_secret_access_key" } else { "aws_access_key_id" };
                Err(Misconfigured(format!("the AWS profile {name} has no {missing}")))
            }
        }
    }
}

/// Returns the path in `variable`, or else `default_path` under the home directory. Returns `None` if neither
/// `variable` nor `HOME` is set.
fn file_path(environment: &Environment, variable: &str, default_path: &str) -> Option<PathBuf> {
    let home = environment.get("HOME").map(PathBuf::from);
    match environment.get(variable) {
        Some(path) => Some(match (path.strip_prefix("~/"), home) {
            (Some(rest), Some(home)) => home.join(rest),
            _ => PathBuf::from(path),
        }),
        None => home.map(|home| home.join(default_path)),
    }
}

/// Returns the settings under `[section]`, if that section exists.
fn parse_section(text: &str, section: &str) -> Option<BTreeMap<String, String>> {
    let mut found = None;
    let mut is_ours = false;
    for line in text.lines() {
        // Skip comments and indented lines. Indented lines are nested under the preceding setting (such as `s3 =`), and
        // we use none of those.
        if line.starts_with([' ', '\t', '#', ';']) {
            continue;
        }
        if let Some(name) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            is_ours = name.0.split_whitespace().eq(section.split_whitespace());
            if is_ours {
                found.get_or_insert_with(BTreeMap::new);
            }
        } else if let (true, Some(found), Some((name, value))) = (is_ours, &mut found, line.split_once('=')) {
            let value = value.split(" #").next().unwrap_or(value);
            found.insert(name.trim().to_ascii_lowercase(), value.trim().to_owned());
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mock::environment;

    const CREDENTIALS: &str = "# made by hand\n[default]\naws_access_key_id = AKID1\naws_secret_access_key=S1 # mine\n\n\
                               [other]\naws_access_key_id = AKID2\naws_secret_access_key = S2\naws_session_token = T2==\n\
                               [half]\naws_access_key_id = AKID3\n";
    const CONFIG: &str = "[default]\nregion = eu-west-1\ns3 =\n  region = nowhere\n[profile  other]\nregion = eu-west-2\n\
                          aws_access_key_id = AKID9\n[profile boss]\nrole_arn = arn:aws:iam::1:role/boss\n\
                          [profile sso]\nsso_session = us\n[profile bare]\nregion = eu-west-3\n";

    fn read(name: Option<&str>) -> Result<Option<Profile>, Misconfigured> {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("keys"), CREDENTIALS).unwrap();
        fs::write(dir.path().join("config"), CONFIG).unwrap();
        let home = dir.path().to_str().unwrap();
        let config = format!("{home}/config");
        let mut variables =
            vec![("HOME", home), ("AWS_SHARED_CREDENTIALS_FILE", "~/keys"), ("AWS_CONFIG_FILE", config.as_str())];
        variables.extend(name.map(|name| ("AWS_PROFILE", name)));
        Profile::read(&environment("", &variables))
    }

    #[test]
    fn a_profile_combines_keys_from_the_credentials_file_with_the_region_from_the_config_file() {
        for (name, region, keys) in [
            (None, "eu-west-1", Some(Credentials::new("AKID1", "S1", None))),
            (Some("other"), "eu-west-2", Some(Credentials::new("AKID2", "S2", Some("T2==".into())))),
            (Some("bare"), "eu-west-3", None),
        ] {
            let profile = read(name).unwrap().unwrap();
            assert_eq!(profile.get("region").as_deref(), Some(region));
            assert!(profile.credentials().unwrap() == keys, "{name:?}");
        }
    }

    #[test]
    fn a_role_sso_or_incomplete_profile_is_rejected_with_its_name_and_the_cause() {
        for (name, why) in [
            ("boss", "the AWS profile boss assumes a role (role_arn)"),
            ("sso", "the AWS profile sso signs in with SSO (sso_session)"),
            ("half", "the AWS profile half has no aws_secret_access_key"),
        ] {
            let error = read(Some(name)).unwrap().unwrap().credentials().unwrap_err().to_string();
            assert!(error.starts_with(why), "{error}");
        }
    }

    #[test]
    fn a_missing_profile_is_an_error_only_if_aws_profile_names_it() {
        let error = read(Some("gone")).err().unwrap().to_string();
        assert!(error.contains("AWS_PROFILE names the profile gone"), "{error}");
        assert!(Profile::read(&environment("", &[])).unwrap().is_none());
    }
}
