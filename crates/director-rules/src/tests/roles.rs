//! Tests of the choice between origins and caches.

use super::*;

/// A time at which the warm-up has ended, and the advertisements are still valid.
const WARM: u64 = 16;

fn cache(host: &str, serves: &[&str]) -> Ad {
    Ad { role: ServiceRole::Cache, ..ad(host, serves) }
}

/// Returns a director that has finished its warm-up. Each service is named after its host.
fn director_with(ads: impl IntoIterator<Item = Ad>) -> Director {
    let (mut director, _) = pair();
    director.tick(at(8));
    director.tick(at(WARM));
    for ad in ads {
        director.receive(at(WARM), name(&ad.url.as_str()["http://".len()..]), ad).unwrap();
    }
    director
}

fn respond(director: &Director, request: &str) -> Result<RedirectHeaders, String> {
    let (method, target) = request.split_once(' ').unwrap();
    let (path, query) = target.split_once('?').map_or((target, None), |(path, query)| (path, Some(query)));
    let url = RequestedUrl { origin: None, path, query };
    match director.choose_with_prefix(at(WARM), url.service_path(), url.eligible_roles(method)) {
        (Choice::Found(all), prefix) => Ok(RedirectHeaders::new(url, &prefix, &all).unwrap()),
        (other, _) => Err(format!("{other:?}")),
    }
}

/// Returns the hosts in the `Link` header, or the reason why there is no redirect.
fn listed(director: &Director, request: &str) -> String {
    let hosts =
        |link: &str| Vec::from_iter(link.split("<http://").skip(1).filter_map(|it| it.split('/').next())).join(" ");
    respond(director, request).map_or_else(|why| why, |headers| hosts(&headers.link.unwrap()))
}

fn take_down(director: &mut Director, service: &str) {
    director.set_downtime(at(WARM), name(service), Duration::from_secs(9), String::new(), 0);
}

#[test]
fn only_ordinary_reads_are_sent_to_a_cache() {
    let director = director_with([ad("origin", &["/"]), cache("cache", &["/"])]);
    for request in ["GET /a", "HEAD /a", "GET /a?x=directread&directreads", "GET /api/v1.0/director/object/a"] {
        assert_eq!(listed(&director, request), "cache origin", "{request}");
    }
    let methods = ["PUT", "POST", "PATCH", "DELETE", "MKCOL", "COPY", "PROPFIND", "OPTIONS", "get"];
    let others = [
        "GET /a?directread",
        "HEAD /a?x=1&directread=",
        "GET /a?%64irectread=true",
        "GET /api/v1.0/director/origin/a",
        "GET /api/v1.0/director/object/a?directread",
        "PUT /api/v1.0/director/object/a",
        "GET /.well-known/pelican-configuration",
    ];
    for request in methods.map(|method| format!("{method} /a")).into_iter().chain(others.map(String::from)) {
        assert_eq!(listed(&director, &request), "origin", "{request}");
    }
}

#[test]
fn a_redirect_omits_the_endpoints_of_pelican() {
    let director = director_with([ad("origin", &["/"])]);
    for (rest, path) in [
        ("origin/a%2Fb?c", "/a%2Fb?c"),
        ("origin//a", "/a"),
        ("origin", "/"),
        ("object/../../a", "/a"),
        ("origins/a", "/api/v1.0/director/origins/a"),
    ] {
        let headers = respond(&director, &format!("GET /api/v1.0/director/{rest}")).unwrap();
        assert_eq!(headers.location, format!("http://origin{path}"));
    }
}

#[test]
fn the_prefix_of_a_cache_does_not_affect_which_origin_has_a_path() {
    let origins = [ad("data", &["/data"]), ad("x", &["/data/x"])];
    let director = director_with(origins.into_iter().chain([cache("wide", &["/", "/data"]), cache("y", &["/data/y"])]));
    for (path, read, write, namespace) in [
        ("/data/a", "wide data", "data", "/data"),
        ("/data/x/a", "wide x", "x", "/data/x"),
        ("/data/y/a", "y wide data", "data", "/data/y"),
        ("/other", "wide", "OnlyCaches(wide)", "/"),
    ] {
        assert_eq!(["GET", "PUT"].map(|method| listed(&director, &format!("{method} {path}"))), [read, write]);
        let headers = respond(&director, &format!("GET {path}")).unwrap();
        assert_eq!(headers.namespace, Some(format!("namespace={namespace}, require-token=false")));
    }
}

#[test]
fn a_read_succeeds_while_either_a_cache_or_the_origin_is_available() {
    let down = r#"Withheld(origin, Downtime(9s, ""))"#;
    for (unavailable, read, write) in
        [(&["cache"][..], "origin", "origin"), (&["origin"], "cache", down), (&["cache", "origin"], down, down)]
    {
        let mut director = director_with([ad("root", &["/"]), ad("origin", &["/x"]), cache("cache", &["/x"])]);
        unavailable.iter().for_each(|service| take_down(&mut director, service));
        assert_eq!(["GET /x/a", "PUT /x/a"].map(|request| listed(&director, request)), [read, write]);
    }
}

#[test]
fn the_link_header_includes_an_origin_however_many_caches_there_are() {
    let caches = || (0..9).map(|n| cache(&format!("c{n}"), &["/x"]));
    let hosts = listed(&director_with(caches().chain([ad("origin", &["/x"])])), "GET /x/a");
    assert!(hosts.ends_with(" origin") && hosts.matches('c').count() == 5, "{hosts}");
    assert_eq!(listed(&director_with(caches()), "GET /x/a").matches('c').count(), 6);
}

#[test]
fn a_director_that_has_just_started_waits_for_the_origin_of_a_cached_path() {
    let (mut director, _) = pair();
    director.receive(at(0), name("cache"), cache("cache", &["/x"])).unwrap();
    for eligible in [EligibleRoles::CachesFirst, EligibleRoles::OriginsOnly] {
        assert_eq!(director.choose_with_prefix(at(0), "/x/a", eligible).0, Choice::Unknown);
    }
}

#[test]
fn an_origin_that_became_a_cache_during_its_downtime_does_not_block_uploads() {
    let mut director = director_with([ad("root", &["/"]), ad("s", &["/x"])]);
    take_down(&mut director, "s");
    for ad in [cache("s", &["/x"]), cache("s", &[])] {
        director.receive(at(WARM), name("s"), ad).unwrap();
        assert_eq!(listed(&director, "PUT /x/a"), "root");
    }
}

#[test]
fn a_service_can_change_its_role() {
    let (mut first, mut second) = pair();
    first.receive(at(0), name("root"), ad("root", &["/"])).unwrap();
    let steps = [(ad("s", &["/x"]), "s"), (cache("s", &["/x"]), "s root"), (ad("s", &["/x"]), "s")];
    for (seconds, (ad, expected)) in (0..).zip(steps) {
        first.receive(at(seconds), name("s"), ad).unwrap();
        sync(&mut second, &mut first, at(seconds));
        assert_eq!(listed(&second, "GET /x/a"), expected);
    }
}

#[test]
fn a_cache_cannot_advertise_flows() {
    let flows = [("f".parse().unwrap(), Token::first(1, 1))].into();
    assert!(Ad { flows, ..cache("s", &["/x"]) }.check().is_err());
}
