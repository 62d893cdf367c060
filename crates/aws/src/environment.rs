//! What a process is told of AWS: its variables, and the addresses that answer only on its own machine.

use std::{fmt, sync::Arc};

use crate::profile::Profile;

type Lookup = dyn Fn(&str) -> Option<String> + Send + Sync;

/// Variables by their names, and the machine's own addresses.
#[derive(Clone)]
pub struct Environment {
    lookup: Arc<Lookup>,
    pub(crate) hosts: Hosts,
    /// The region to use if neither the variables nor the profile name one: that of the table or database in use.
    pub(crate) fallback_region: Option<String>,
}

/// Where a machine of AWS answers the programs that run on it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hosts {
    /// The host of `AWS_CONTAINER_CREDENTIALS_RELATIVE_URI`.
    pub container: String,
    /// The instance's metadata, unless `AWS_EC2_METADATA_SERVICE_ENDPOINT` names another place.
    pub instance: String,
}

/// A setting is missing or is none; which, and what to do.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Misconfigured(pub(crate) String);

impl Hosts {
    /// Those of AWS.
    pub fn of_aws() -> Hosts {
        Hosts { container: "http://169.254.170.2".to_owned(), instance: "http://169.254.169.254".to_owned() }
    }
}

impl Environment {
    /// With such variables and hosts.
    pub fn new(lookup: impl Fn(&str) -> Option<String> + Send + Sync + 'static, hosts: Hosts) -> Environment {
        Environment { lookup: Arc::new(lookup), hosts, fallback_region: None }
    }

    /// This process's own.
    pub fn of_this_process() -> Environment {
        Environment::new(|name| std::env::var(name).ok(), Hosts::of_aws())
    }

    /// A variable's value; an empty one counts as not set.
    pub(crate) fn get(&self, name: &str) -> Option<String> {
        (self.lookup)(name).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
    }

    /// A variable that is `true` or `false`. It is false if it is not set.
    pub(crate) fn flag(&self, name: &str) -> Result<bool, Misconfigured> {
        let Some(value) = self.get(name) else { return Ok(false) };
        let flag = value.to_ascii_lowercase().parse();
        flag.map_err(|_| Misconfigured(format!("{name} is {value:?}; set it to true or false")))
    }

    /// The region: the one that is asked for, else that of the variables, else that of the profile.
    ///
    /// # Errors
    /// There is none, or it has not the form of one.
    pub fn region(&self, asked: Option<&str>) -> Result<String, Misconfigured> {
        let told = || self.get("AWS_REGION").or_else(|| self.get("AWS_DEFAULT_REGION"));
        let region = match asked.map(str::to_owned).or_else(told) {
            Some(region) => region,
            None => Profile::read(self)?
                .and_then(|profile| profile.get("region"))
                .or_else(|| self.fallback_region.clone())
                .ok_or_else(|| {
                    Misconfigured("which region of AWS? Set AWS_REGION, such as AWS_REGION=eu-west-1".to_owned())
                })?,
        };
        // It becomes a part of a host's name.
        let is_one = region.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-');
        if is_one && !region.is_empty() {
            Ok(region)
        } else {
            Err(Misconfigured(format!("{region:?} is no region of AWS; one is called eu-west-1, for example")))
        }
    }
}

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Environment").field("hosts", &self.hosts).finish_non_exhaustive()
    }
}

impl fmt::Display for Misconfigured {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Misconfigured {}

#[cfg(test)]
mod tests {
    use crate::mock::environment;

    #[test]
    fn the_region_that_is_asked_for_goes_before_the_variables_and_these_before_the_profile() {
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
        assert!(wrong.to_string().contains("\"a.example/\" is no region"), "{wrong}");
    }
}
