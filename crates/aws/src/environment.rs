//! The AWS settings of a process: its environment variables, and the profile that they select.

use std::{collections::HashMap, fmt, fs, io::ErrorKind, iter::successors, sync::Arc};

use aws_config::profile::ProfileSet;
use aws_types::os_shim_internal::{Env, Fs};
use futures_util::FutureExt as _;

/// Variables that are useless without another one.
const PAIRED_VARIABLES: [(&str, &str); 3] = [
    ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"),
    ("AWS_SECRET_ACCESS_KEY", "AWS_ACCESS_KEY_ID"),
    ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
];

/// Number of `source_profile` references that are checked. The library reports a loop.
const MAX_PROFILE_CHAIN: usize = 16;

/// The source of all AWS settings.
#[derive(Clone)]
pub struct Environment {
    variables: Arc<HashMap<String, String>>,
    /// The AWS region of the table or database being accessed. It is used only if no region is set in the environment
    /// variables or the profile.
    pub(crate) fallback_region: Option<String>,
}

/// An AWS setting is missing or invalid. The message names the setting and says how to fix it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct Misconfigured(pub(crate) String);

impl Environment {
    /// Creates an environment that has only these variables. An empty value counts as unset.
    pub fn new(variables: impl IntoIterator<Item = (impl Into<String>, impl AsRef<str>)>) -> Environment {
        let trimmed = variables.into_iter().map(|(name, value)| (name.into(), value.as_ref().trim().to_owned()));
        let mut variables = HashMap::from_iter(trimmed);
        variables.retain(|_, value| !value.is_empty());
        Environment { variables: Arc::new(variables), fallback_region: None }
    }

    /// Returns the environment of the current process.
    pub fn of_this_process() -> Environment {
        Environment::new(
            std::env::vars_os().filter_map(|it| Some((it.0.into_string().ok()?, it.1.into_string().ok()?))),
        )
    }

    pub(crate) fn get(&self, name: &str) -> Option<String> {
        self.variables.get(name).cloned()
    }

    /// Returns the variables and `overrides` in the form that `aws-config` reads. An empty override unsets a variable.
    pub(crate) fn for_library(&self, overrides: impl IntoIterator<Item = (&'static str, String)>) -> Env {
        let mut variables = HashMap::clone(&self.variables);
        variables.extend(overrides.into_iter().map(|(name, value)| (name.to_owned(), value)));
        variables.retain(|_, value| !value.is_empty());
        variables.into()
    }

    /// Returns the name under which a role is assumed.
    pub(crate) fn session_name(&self) -> String {
        self.get("AWS_ROLE_SESSION_NAME").unwrap_or_else(|| "tenure".to_owned())
    }

    /// Parses a variable that must be `true` or `false`. An unset variable is false.
    pub(crate) fn flag(&self, name: &str) -> Result<bool, Misconfigured> {
        let Some(value) = self.get(name) else { return Ok(false) };
        let flag = value.to_ascii_lowercase().parse();
        flag.map_err(|_| Misconfigured(format!("{name} is {value:?}; set it to true or false")))
    }

    /// Returns the region: `requested` if given, otherwise the one in the environment variables, otherwise the one in
    /// the profile.
    ///
    /// # Errors
    /// Fails if no region is configured or its name is malformed.
    pub fn region(&self, requested: Option<&str>) -> Result<String, Misconfigured> {
        let from_variables = || self.get("AWS_REGION").or_else(|| self.get("AWS_DEFAULT_REGION"));
        let region = match requested.map(str::to_owned).or_else(from_variables) {
            Some(region) => region,
            None => (self.profiles()?.get("region").map(str::to_owned))
                .or_else(|| self.fallback_region.clone())
                .ok_or_else(|| {
                    Misconfigured(
                        "no AWS region is configured. Set AWS_REGION, for example AWS_REGION=eu-west-1".to_owned(),
                    )
                })?,
        };
        // The region becomes part of a host name, so restrict its characters.
        let is_valid = region.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-');
        if is_valid && !region.is_empty() {
            Ok(region)
        } else {
            Err(Misconfigured(format!("{region:?} is not a valid AWS region; expected a name such as eu-west-1")))
        }
    }

    /// Fails if a source of credentials is configured only in part, or cannot be read. The library would skip that
    /// source, and the next one may yield another identity, such as the instance's role.
    pub(crate) fn check_sources(&self) -> Result<(), Misconfigured> {
        let is_set = |name: &str| self.variables.contains_key(name);
        if let Some((set, missing)) = PAIRED_VARIABLES.iter().find(|(one, other)| is_set(one) && !is_set(other)) {
            return Err(Misconfigured(format!("{set} is set, but {missing} is not")));
        }
        if is_set("AWS_ACCESS_KEY_ID") {
            return Ok(());
        }
        for (variable, default, may_be_missing) in [
            ("AWS_CONFIG_FILE", Some("~/.aws/config"), true),
            ("AWS_SHARED_CREDENTIALS_FILE", Some("~/.aws/credentials"), true),
            ("AWS_WEB_IDENTITY_TOKEN_FILE", None, false),
        ] {
            let Some(mut path) = self.get(variable).or(default.map(str::to_owned)) else { continue };
            if let (Some(home), Some(rest)) = (self.get("HOME"), path.strip_prefix("~/")) {
                path = format!("{home}/{rest}");
            }
            if let Err(error) = fs::read(&path)
                && !(may_be_missing && error.kind() == ErrorKind::NotFound)
            {
                return Err(Misconfigured(format!("cannot read {path}: {error}; fix the file, or change {variable}")));
            }
        }
        let profiles = self.profiles()?;
        let selected = profiles.get_profile(profiles.selected_profile());
        for profile in
            successors(selected, |it| profiles.get_profile(it.get("source_profile")?)).take(MAX_PROFILE_CHAIN)
        {
            let incomplete = |why: &str| Err(Misconfigured(format!("the AWS profile {} {why}", profile.name())));
            if let Some(source) = profile.get("source_profile").filter(|name| profiles.get_profile(name).is_none()) {
                return incomplete(&format!("has the source_profile {source}, which does not exist"));
            }
            if profile.get("sso_session").is_some() && profile.get("sso_account_id").is_none() {
                return incomplete("has an sso_session, but no sso_account_id");
            }
        }
        Ok(())
    }

    /// Reads `~/.aws/config` and `~/.aws/credentials`. Only the default profile may be missing.
    fn profiles(&self) -> Result<ProfileSet, Misconfigured> {
        let loaded = aws_config::profile::load(&Fs::real(), &self.for_library([]), &Default::default(), None)
            .now_or_never()
            .expect("the library reads the files with blocking calls");
        let profiles = loaded.map_err(|error| Misconfigured(crate::rejection::deepest_cause(&error)))?;
        match self.get("AWS_PROFILE") {
            Some(name) if profiles.get_profile(&name).is_none() => Err(Misconfigured(format!(
                "AWS_PROFILE names the profile {name}, which is in neither ~/.aws/credentials nor ~/.aws/config"
            ))),
            Some(_) | None => Ok(profiles),
        }
    }
}

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Environment").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use crate::mock::environment;

    #[test]
    fn the_region_comes_from_the_argument_then_the_environment_then_the_profile() {
        let home = tempfile::tempdir().unwrap();
        std::fs::create_dir(home.path().join(".aws")).unwrap();
        std::fs::write(home.path().join(".aws/config"), "[default]\nregion = eu-north-1\n").unwrap();
        let home = home.path().to_str().unwrap();
        let all = [("HOME", home), ("AWS_DEFAULT_REGION", "eu-west-2"), ("AWS_REGION", "eu-west-1")];
        assert_eq!(environment("", &all).region(Some("eu-west-3")).unwrap(), "eu-west-3");
        assert_eq!(environment("", &all).region(None).unwrap(), "eu-west-1");
        assert_eq!(environment("", &all[..2]).region(None).unwrap(), "eu-west-2");
        assert_eq!(environment("", &all[..1]).region(None).unwrap(), "eu-north-1");
        let none = environment("", &[]).region(None).unwrap_err();
        assert!(none.to_string().contains("Set AWS_REGION"), "{none}");
        let wrong = environment("", &[]).region(Some("a.example/")).unwrap_err();
        assert!(wrong.to_string().contains("\"a.example/\" is not a valid AWS region"), "{wrong}");
    }
}
