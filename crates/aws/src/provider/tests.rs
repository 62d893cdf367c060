use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::UNIX_EPOCH,
};

use super::*;
use crate::mock::{Mock, assumed, client, environment, refused};

/// Expiry of the first credentials, 2030-01-01, as time since the Unix epoch.
const EXPIRY_SINCE_EPOCH: Duration = Duration::from_secs(1_893_456_000);

/// Returns a provider whose container endpoint issues a new key on every request. The first key expires in 2030 and the
/// others in 2031. Request number `n` fails if `is_broken(n)`.
async fn provider(is_broken: impl Fn(usize) -> bool + Clone + Send + Sync + 'static) -> (Mock, Provider) {
    let count = Arc::new(AtomicUsize::new(0));
    let mock = Mock::start(move |_| {
        let n = count.fetch_add(1, Ordering::Relaxed) + 1;
        let year = if n == 1 { 2030 } else { 2031 };
        let issued = format!(
            r#"{{"AccessKeyId":"K{n}","SecretAccessKey":"S","Token":"T","Expiration":"{year}-01-01T00:00:00Z"}}"#
        );
        if is_broken(n) { (403, String::new()) } else { (200, issued) }
    })
    .await;
    let environment = environment(&mock.url, &[("AWS_CONTAINER_CREDENTIALS_FULL_URI", &mock.url)]);
    (mock, Provider::new(environment, client()).or_region("eu-west-3"))
}

fn before_expiry(by: Duration) -> SystemTime {
    UNIX_EPOCH + EXPIRY_SINCE_EPOCH - by
}

async fn id(provider: &Provider, now: SystemTime) -> String {
    provider.at(now).await.unwrap().access_key_id().to_owned()
}

#[tokio::test]
async fn temporary_credentials_are_refreshed_in_the_background_before_they_expire() {
    let (mock, provider) = provider(|_| false).await;
    let early = before_expiry(Duration::from_secs(3600));
    for _ in 0..3 {
        assert_eq!(id(&provider, early).await, "K1");
    }
    // The next call starts a refresh but still returns the old key. The runtime has only one thread, so the refresh
    // cannot finish first.
    let late = before_expiry(REFRESH_WINDOW);
    assert_eq!(id(&provider, late).await, "K1");
    let search = provider.lock().search.clone().unwrap().1;
    assert_eq!(search.await.unwrap().access_key_id(), "K2");
    assert_eq!(id(&provider, late).await, "K2");
    assert_eq!(mock.calls().len(), 2);
}

#[tokio::test]
async fn concurrent_callers_share_one_request_for_credentials() {
    let (mock, provider) = provider(|_| false).await;
    let now = before_expiry(Duration::from_secs(3600));
    assert!(provider.at(now).now_or_never().is_none(), "a caller that gives up immediately still starts the search");
    let all = futures_util::future::join_all((0..20).map(|_| provider.at(now))).await;
    assert!(all.iter().all(|one| one.as_ref().unwrap().access_key_id() == "K1"));
    assert_eq!(mock.calls().len(), 1);
}

#[tokio::test]
async fn the_old_credentials_are_used_until_they_expire_if_a_refresh_fails() {
    let (mock, provider) = provider(|n| n == 2 || n == 3).await;
    let late = before_expiry(Duration::from_secs(60));
    assert_eq!(id(&provider, before_expiry(Duration::from_secs(3600))).await, "K1");
    assert_eq!(id(&provider, late).await, "K1");
    let search = provider.lock().search.clone().unwrap().1;
    search.await.unwrap_err();
    assert_eq!(id(&provider, late).await, "K1");
    assert_eq!(mock.calls().len(), 2, "searches are rate-limited");
    let over = provider.at(UNIX_EPOCH + EXPIRY_SINCE_EPOCH).await.unwrap_err();
    assert!(over.to_string().contains("403"), "{over}");
    assert_eq!(id(&provider, UNIX_EPOCH + EXPIRY_SINCE_EPOCH + MIN_SEARCH_INTERVAL).await, "K4");
}

#[tokio::test]
async fn credentials_that_aws_rejects_are_refreshed() {
    let (_mock, provider) = provider(|_| false).await;
    let now = before_expiry(Duration::from_secs(3600));
    let first = provider.at(now).await.unwrap();
    provider.mark_rejected(&first);
    assert_eq!(id(&provider, now + MIN_SEARCH_INTERVAL).await, "K1");
    let search = provider.lock().search.clone().unwrap().1;
    search.await.unwrap();
    provider.mark_rejected(&first);
    assert_eq!(id(&provider, now + MIN_SEARCH_INTERVAL * 2).await, "K2");
    assert!(!provider.lock().is_rejected, "a late rejection applies only to the old credentials");
}

#[tokio::test]
async fn keys_in_a_file_are_read_again_even_if_nothing_reports_their_rejection() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let write = |id| std::fs::write(&file, format!("[default]\naws_access_key_id={id}\naws_secret_access_key=S\n"));
    let environment = environment("", &[("AWS_SHARED_CREDENTIALS_FILE", file.path().to_str().unwrap())]);
    let (provider, start) = (Provider::new(environment, client()).or_region("eu-west-3"), SystemTime::now());
    write("OLD").unwrap();
    assert_eq!(id(&provider, start).await, "OLD");
    write("NEW").unwrap();
    for (now, expected) in [(start + RELOAD_INTERVAL / 2, "OLD"), (start + RELOAD_INTERVAL, "NEW")] {
        assert_eq!(id(&provider, now).await, "OLD");
        let search = provider.lock().search.clone().unwrap().1;
        search.await.unwrap();
        assert_eq!(id(&provider, now).await, expected);
    }
}

#[tokio::test]
async fn keys_whose_file_is_emptied_give_way_to_a_role_only_once_they_are_rejected() {
    let ((mock, _), file) = (provider(|_| false).await, tempfile::NamedTempFile::new().unwrap());
    std::fs::write(&file, "[default]\naws_access_key_id=FILE\naws_secret_access_key=S\n").unwrap();
    let variables = [
        ("AWS_SHARED_CREDENTIALS_FILE", file.path().to_str().unwrap()),
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &mock.url),
    ];
    let provider = Provider::new(environment("", &variables), client()).or_region("eu-west-3");
    let start = before_expiry(Duration::from_secs(3600));
    let keys = provider.at(start).await.unwrap();
    std::fs::write(&file, "").unwrap();
    for (now, expected) in [(start + RELOAD_INTERVAL, "FILE"), (start + RELOAD_INTERVAL + MIN_SEARCH_INTERVAL, "K2")] {
        assert_eq!(id(&provider, now).await, "FILE");
        let search = provider.lock().search.clone().unwrap().1;
        search.await.unwrap();
        assert_eq!(provider.lock().found.as_ref().unwrap().access_key_id(), expected);
        provider.mark_rejected(&keys);
    }
}

const ROLE: &str = "arn:aws:iam::123456789012:role/reader";

/// Returns a provider with fixed keys and no configured region that uses the mock as STS.
fn with_keys(sts: &Mock) -> Provider {
    let keys = [("AWS_ACCESS_KEY_ID", "OWN"), ("AWS_SECRET_ACCESS_KEY", "S"), ("AWS_SESSION_TOKEN", "TOKEN")];
    Provider::new(environment(&sts.url, &keys), client()).or_region("eu-west-3")
}

#[tokio::test]
async fn the_credentials_of_an_assumed_role_are_shared_until_they_need_a_refresh() {
    let count = Arc::new(AtomicUsize::new(0));
    let sts = Mock::start(move |_| {
        let n = count.fetch_add(1, Ordering::Relaxed);
        (200, assumed("AssumeRole", &format!("R{n}"), 2030 + n))
    })
    .await;
    let own = with_keys(&sts);
    let role = || own.clone().assuming(ROLE, None).unwrap();
    let early = before_expiry(Duration::from_secs(3600));
    assert_eq!([id(&role(), early).await, id(&role(), early).await, id(&own, early).await], ["R0", "R0", "OWN"]);
    assert_eq!(id(&role(), before_expiry(REFRESH_WINDOW)).await, "R0");
    assert_eq!(id(&role(), UNIX_EPOCH + EXPIRY_SINCE_EPOCH).await, "R1");
    let calls = sts.calls();
    assert_eq!(calls.len(), 2);
    for parameter in ["RoleArn=arn%3Aaws%3Aiam%3A%3A123456789012%3Arole%2Freader", "RoleSessionName=tenure"] {
        assert!(calls[0].has(parameter), "{:?}", calls[0]);
    }
    let signed = calls[0].header("authorization");
    assert!(signed.contains("Credential=OWN/") && signed.contains("/eu-west-3/sts/aws4_request"), "{signed}");
}

#[tokio::test]
async fn the_credentials_of_a_role_are_not_shared_with_another_external_id() {
    let sts =
        Mock::start(|call| (if call.has("ExternalId=a%26b") { 200 } else { 403 }, assumed("AssumeRole", "R", 2099)))
            .await;
    let own = with_keys(&sts);
    for (external_id, is_allowed) in [(Some("a&b"), true), (Some("other"), false), (None, false)] {
        assert_eq!(own.clone().assuming(ROLE, external_id).unwrap().credentials().await.is_ok(), is_allowed);
    }
}

#[tokio::test]
async fn a_role_that_cannot_be_assumed_is_reported_without_secrets() {
    let sts = Mock::start(|_| (403, refused("Denied", "not with TOKEN"))).await;
    let error = with_keys(&sts).assuming(ROLE, None).unwrap().credentials().await.unwrap_err().to_string();
    assert!(error.starts_with(&format!("cannot assume the role {ROLE}: ")), "{error}");
    assert!(error.contains("Denied") && error.contains("not with (hidden)") && !error.contains("TOKEN"), "{error}");
    let error = with_keys(&sts).assuming("reader", None).unwrap_err().to_string();
    assert!(error.contains("is not the ARN of a role"), "{error}");
}

#[test]
fn debug_output_contains_no_secret() {
    let credentials = format!("{:?}", Credentials::from_keys("AKID", "SECRET", Some("TOKEN".into())));
    assert!(!credentials.contains("SECRET") && !credentials.contains("TOKEN"), "{credentials}");
    let environment = environment("", &[("AWS_ACCESS_KEY_ID", "AKID"), ("AWS_SECRET_ACCESS_KEY", "SECRET")]);
    let provider = format!("{:?}", Provider::new(environment, client()));
    assert!(!provider.contains("SECRET"), "{provider}");
}

#[test]
fn a_request_does_not_wait_for_a_connection_of_another_runtime() {
    let server = runtime::Runtime::new().unwrap();
    let mock = server.block_on(Mock::start(|_| (200, String::new())));
    let runtimes = [(); 2].map(|()| runtime::Builder::new_current_thread().enable_all().build().unwrap());
    for runtime in &runtimes {
        runtime.block_on(async {
            let request = Provider::shared().http.unwrap().get(&mock.url).timeout(Duration::from_secs(20));
            assert_eq!(request.send().await.unwrap().text().await.unwrap(), "");
            // This lets the connection return to its pool.
            tokio::task::yield_now().await;
        });
    }
}
