//! Tests of cases that the simulator reaches rarely or never.

mod roles;

use tenure_document::token::Token;

use super::*;

fn at(seconds: u64) -> Moment {
    Moment((1_000_000 + seconds) * 1000)
}

fn url(host: &str) -> BaseUrl {
    BaseUrl::new(&format!("http://{host}")).unwrap()
}

fn name(name: &str) -> ServiceName {
    name.parse().unwrap()
}

fn ad(host: &str, serves: &[&str]) -> Ad {
    Ad::new(url(host), serves.iter().map(|path| Prefix::new(path).unwrap()).collect())
}

/// Returns two directors. The second is configured with the first as its peer.
fn pair() -> (Director, Director) {
    let mut second = Director::new(at(0), 2, url("d2"));
    second.configure(&[url("d1")]);
    (Director::new(at(0), 1, url("d1")), second)
}

fn sync(requester: &mut Director, responder: &mut Director, now: Moment) {
    for (to, request) in requester.tick(now) {
        requester.merge(now, &to, responder.page(now, request).unwrap());
    }
}

fn sent_to(director: &Director, now: Moment, path: &str) -> String {
    match director.choose(now, path) {
        Choice::Found(all) => all[0].0.to_string(),
        other => format!("{other:?}"),
    }
}

#[test]
fn an_advertisement_without_paths_cannot_take_the_name_of_another_service() {
    let (mut director, _) = pair();
    assert_eq!(director.receive(at(0), name("s"), ad("a", &[])), Ok(()));
    assert_eq!(director.receive(at(1), name("s"), ad("b", &[])), Err(AdRejection::NameTaken(url("a"))));
    assert_eq!(director.receive(at(2), name("s"), ad("b", &["/x"])), Ok(()));
}

#[test]
fn new_advertisements_of_a_restarted_director_reach_the_other_director() {
    let (mut first, mut second) = pair();
    first.receive(at(0), name("old"), ad("a", &["/old"])).unwrap();
    sync(&mut second, &mut first, at(0));
    let mut again = Director::new(at(1), 3, url("d1"));
    again.receive(at(1), name("new"), ad("b", &["/new"])).unwrap();
    sync(&mut second, &mut again, at(1));
    assert_eq!(sent_to(&second, at(1), "/new"), "new");
}

#[test]
fn directors_sync_their_advertisements_again_after_a_long_network_partition() {
    let (mut first, mut second) = pair();
    for second_of_day in [0, 4000, 4001] {
        first.receive(at(second_of_day), name("s"), ad("a", &["/x"])).unwrap();
        sync(&mut second, &mut first, at(second_of_day));
    }
    assert_eq!(sent_to(&second, at(4001), "/x"), "s");
}

#[test]
fn a_director_waits_after_startup_before_it_reports_that_a_path_has_no_service() {
    let (mut director, _) = pair();
    let choices = [9, 16, 60, 69, 76].map(|second| {
        let before = sent_to(&director, at(second), "/x");
        director.tick(at(second));
        before
    });
    assert_eq!(choices, ["Unknown", "Nowhere", "Unknown", "Unknown", "Nowhere"]);
}

#[test]
fn a_request_goes_to_the_service_with_the_longest_matching_path_prefix() {
    let (mut director, _) = pair();
    for (service, path) in [("root", "/"), ("eu", "/data/eu/"), ("fr", "/data/eu/données 1")] {
        director.receive(at(0), name(service), ad(service, &[path])).unwrap();
    }
    let paths = ["/data/eu", "/data/europe", "/data%2Feu", "/data/%65u/donn%c3%A9es%201/a", "/", "/data/eu/%"];
    assert_eq!(paths.map(|path| sent_to(&director, at(0), path)), ["eu", "root", "root", "fr", "root", "eu"]);
    director.set_downtime(at(0), name("eu"), Duration::from_secs(9), String::new(), 0);
    assert!(sent_to(&director, at(0), "/data/eu/a").starts_with("Withheld(eu"));
    for wrong in ["", "data", "/v1/x", "/%761", "/a/../b", "/a//b", "/a/*"] {
        assert!(Prefix::new(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn withdrawing_a_service_does_not_reroute_requests_that_go_to_other_services() {
    let (mut director, _) = pair();
    for service in ["a", "b", "c"] {
        director.receive(at(0), name(service), ad(service, &["/x"])).unwrap();
    }
    let all = |director: &Director| Vec::from_iter((0..300).map(|n| sent_to(director, at(0), &format!("/x/{n}"))));
    let before = all(&director);
    director.receive(at(0), name("c"), ad("c", &[])).unwrap();
    let moved = Vec::from_iter(before.iter().zip(all(&director)).filter(|(was, is)| *was != is));
    assert!((70..130).contains(&moved.len()) && moved.iter().all(|(was, _)| *was == "c"), "{moved:?}");
}

#[test]
fn an_offline_service_stays_registered_during_its_planned_downtime() {
    let (mut first, mut second) = pair();
    first.receive(at(0), name("s"), ad("a", &["/x"])).unwrap();
    first.set_downtime(at(0), name("s"), Duration::from_secs(9000), "disks".to_owned(), 0);
    first.tick(at(8000));
    sync(&mut second, &mut first, at(8000));
    assert_eq!(sent_to(&second, at(8000), "/x"), r#"Withheld(s, Downtime(1000s, "disks"))"#);
    second.tick(at(13_000));
    assert_eq!(
        (second.ads().count(), second.downtimes(at(13_000)).len(), second.directors(at(13_000)).count()),
        (0, 0, 1)
    );
}

#[test]
fn a_service_url_that_is_malformed_or_points_to_a_director_is_rejected() {
    let (mut first, mut second) = pair();
    for director in ["D1/", "d2/x"] {
        assert_eq!(second.receive(at(0), name("s"), ad(director, &["/x"])), Err(AdRejection::RedirectLoop));
    }
    assert!(first.page(at(0), DirectorSyncRequest { who: 7, url: url("d1"), after: None }).is_none());
    for wrong in ["a:9000", "ftp://a", "http://", "http://a?b", "http://u@a", "http://a\r\nx: y", "http://a>"] {
        assert!(BaseUrl::new(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn two_different_advertisements_cannot_use_the_same_generation_number() {
    let (mut director, _) = pair();
    let first = |path| Ad { instance: "i".to_owned(), generation: 1, ..ad("a", &[path]) };
    let taken = ["/b", "/a", "/c", "/b"].map(|path| director.receive(at(0), name("s"), first(path)).is_ok());
    assert_eq!(taken, [true, false, false, true]);
    assert!(Ad { generation: 1, ..ad("a", &[]) }.check().is_err());
}

/// Returns the redirect for a request to the director by the name `shared:7072`.
fn redirect(director: &Director, target: &str) -> Option<RedirectHeaders> {
    let (path, query) = target.split_once('?').map_or((target, None), |(path, query)| (path, Some(query)));
    let (choice, prefix) = director.choose_with_prefix(at(0), path, EligibleRoles::CachesFirst);
    let Choice::Found(all) = choice else { panic!("{target}") };
    RedirectHeaders::new(RequestedUrl { origin: Some(&url("shared:7072")), path, query }, &prefix, &all)
}

/// Returns a director with `count` services, named `s0` and so on, that serve `/data/eu`.
fn with_equal_services(count: usize) -> Director {
    let (mut director, _) = pair();
    for service in (0..count).map(|n| format!("s{n}")) {
        director.receive(at(0), name(&service), ad(&service, &["/data/eu"])).unwrap();
    }
    director
}

#[test]
fn the_link_header_lists_the_chosen_service_first() {
    let director = with_equal_services(2);
    let chosen = sent_to(&director, at(0), "/data/eu/a,b;c");
    let other = if chosen == "s0" { "s1" } else { "s0" };
    let link = |service, pri| format!("<http://{service}/data/eu/a%2Cb%3Bc?x=1%2C2>; rel=duplicate; pri={pri}");
    let expected = RedirectHeaders {
        location: format!("http://{chosen}/data/eu/a,b;c?x=1,2"),
        link: Some(format!("{}, {}", link(&*chosen, 1), link(other, 2))),
        namespace: Some("namespace=/data/eu, require-token=false".to_owned()),
    };
    assert_eq!(redirect(&director, "/data/eu/a,b;c?x=1,2"), Some(expected));
}

#[test]
fn the_link_header_lists_fewer_services_if_the_query_string_is_long() {
    let director = with_equal_services(9);
    let links = [0, 700, 1500, 2000, 5000].map(|length| {
        let query = "q".repeat(length);
        let headers = redirect(&director, &format!("/data/eu/a?{query}")).unwrap();
        assert!(headers.location.ends_with(&format!("/data/eu/a?{query}")));
        let link = headers.link.unwrap_or_default();
        (link.matches("pri=").count(), link.matches('?').count())
    });
    assert_eq!(links, [(6, 6), (3, 3), (1, 1), (6, 0), (0, 0)]);
}

#[test]
fn equivalent_url_paths_are_redirected_to_the_same_service() {
    let mut director = with_equal_services(6);
    director.receive(at(0), name("parent"), ad("parent", &["/data"])).unwrap();
    let spellings =
        ["//data/eu", "/data//eu/", "/data/./eu", "/data/%2e/eu", "/data/us/../eu", "/data/x//.%2E/eu", "/../data/eu"];
    for (file, directory) in (0..30).flat_map(|file| spellings.map(|directory| (file, directory))) {
        let [plain, odd] = ["/data/eu", directory].map(|it| sent_to(&director, at(0), &format!("{it}/{file}")));
        assert_eq!(plain, odd, "{directory}/{file}");
    }
    for path in ["/data/eu/../a", "/data/eu/%2e%2e", "/data/.../eu", "/data/%252e/eu", "/data/.%2Feu"] {
        assert_eq!(sent_to(&director, at(0), path), "parent", "{path}");
    }
    let locations = ["/data//./%61", "/../data/eu//%2e%2e/%61?b=/../", "/data/a/b/.."]
        .map(|target| redirect(&director, target).unwrap().location);
    assert_eq!(locations, ["/data//./%61", "/data/%61?b=/../", "/data/a/"].map(|it| format!("http://parent{it}")));
    director.receive(at(0), name("root"), ad("root", &["/"])).unwrap();
    assert_eq!(["/data/..", "*"].map(|path| sent_to(&director, at(0), path)), ["root", "Nowhere"]);
    assert_eq!(redirect(&director, "/a").unwrap().namespace.unwrap(), "namespace=/, require-token=false");
}

#[test]
fn a_director_does_not_redirect_a_client_back_to_itself() {
    let (mut director, _) = pair();
    director.receive(at(0), name("wrong"), ad("Shared.:7072", &["/x"])).unwrap();
    assert_eq!(redirect(&director, "/x/a"), None);
    director.receive(at(0), name("right"), ad("shared:9000", &["/x"])).unwrap();
    for path in (0..20).map(|n| format!("/x/{n}")) {
        let link = redirect(&director, &path).unwrap().link.unwrap();
        assert_eq!(link, format!("<http://shared:9000{path}>; rel=duplicate; pri=1"));
    }
    // A proxy may route one path of the shared name to a service. If it does not, the second request shows the loop.
    director.receive(at(0), name("root"), ad("shared:7072/files", &["/"])).unwrap();
    assert_eq!(redirect(&director, "/a").unwrap().location, "http://shared:7072/files/a");
    assert_eq!(redirect(&director, "/files/a"), None);
    assert_eq!(director.receive(at(0), name("s"), ad("d1:80", &["/y"])), Err(AdRejection::RedirectLoop));
}

#[test]
fn a_node_and_a_service_can_advertise_under_the_same_name() {
    let flow: tenure_document::id::FlowId = "f".parse().unwrap();
    let flows = [(flow.clone(), Token::first(1, 1))].into();
    let node = Ad { instance: format!("{NODE_INSTANCE_PREFIX}1"), started: 7, generation: 1, flows, ..ad("node", &[]) };
    for (started, is_node_first) in [(0, true), (0, false), (1 << 40, true), (1 << 40, false)] {
        let (mut first, mut second) = pair();
        let service = Ad { instance: "s".to_owned(), started, ..ad("service", &["/x"]) };
        for ad in if is_node_first { [&node, &service] } else { [&service, &node] } {
            first.receive(at(0), name("host"), ad.clone()).unwrap();
        }
        sync(&mut second, &mut first, at(0));
        for director in [&first, &second] {
            let Choice::Found(holders) = director.holder(at(0), &flow) else { panic!("the flow is hidden") };
            assert_eq!((node_name(holders[0].0), &holders[0].1.url), ("host", &url("node")));
            assert_eq!(sent_to(director, at(0), "/x"), "host");
        }
        first.receive(at(1), name("host"), Ad { generation: 2, flows: [].into(), ..node.clone() }).unwrap();
        assert_eq!((first.holder(at(1), &flow), &*sent_to(&first, at(1), "/x")), (Choice::Unknown, "host"));
    }
}

#[test]
fn a_node_without_flows_does_not_replace_a_service_of_the_same_name() {
    let (mut director, _) = pair();
    director.receive(at(0), name("host"), ad("service", &["/x"])).unwrap();
    let node = Ad { instance: format!("{NODE_INSTANCE_PREFIX}1"), started: 7, ..ad("node", &[]) };
    director.receive(at(0), name("host"), node).unwrap();
    assert_eq!(sent_to(&director, at(0), "/x"), "host");
    assert_eq!(director.receive(at(0), name("host.tenure-node"), ad("a", &["/y"])), Err(AdRejection::ReservedName));
}

#[test]
fn withdrawing_a_service_does_not_remove_a_node_with_the_same_name() {
    let ((mut director, _), flow) = (pair(), "f".parse::<tenure_document::id::FlowId>().unwrap());
    let flows = [(flow.clone(), Token::first(1, 1))].into();
    let node = Ad { instance: format!("{NODE_INSTANCE_PREFIX}1"), started: 7, flows, ..ad("node", &[]) };
    director.receive(at(0), name("host"), node).unwrap();
    director.receive(at(0), name("host"), Ad { started: 1 << 40, ..ad("service", &[]) }).unwrap();
    assert!(matches!(director.holder(at(0), &flow), Choice::Found(_)));
}

#[test]
fn requests_for_an_unhealthy_service_do_not_fall_back_to_a_shorter_prefix() {
    let (mut first, mut second) = pair();
    first.receive(at(0), name("root"), ad("b", &["/"])).unwrap();
    for (seconds, ttl, expected) in [(0, 30, "s"), (2, 0, "Withheld(s, Unhealthy)"), (4, 30, "s")] {
        let now = at(seconds);
        let ad = Ad { ttl: tenure_document::flow::spec::Span(Duration::from_secs(ttl)), ..ad("a", &["/x"]) };
        ad.check().unwrap();
        first.receive(now, name("s"), ad).unwrap();
        sync(&mut second, &mut first, now);
        assert_eq!(sent_to(&second, now, "/x/a"), expected);
    }
}

#[test]
fn the_paths_of_a_service_stay_reserved_throughout_its_planned_downtime() {
    let (mut first, mut second) = pair();
    let down = |director: &mut Director, now, seconds| {
        director.set_downtime(at(now), name("s"), Duration::from_secs(seconds), "disks".to_owned(), 0);
    };
    first.receive(at(0), name("s"), ad("a", &["/x"])).unwrap();
    down(&mut first, 0, 100);
    first.receive(at(0), name("s"), ad("a", &[])).unwrap();
    sync(&mut second, &mut first, at(0));
    assert_eq!(sent_to(&second, at(0), "/x/a"), r#"Withheld(s, Downtime(100s, "disks"))"#);

    let mut restarted = Director::new(at(1), 3, url("d2"));
    restarted.restore(at(0), second.downtimes(at(0)));
    restarted.receive(at(1), name("root"), ad("b", &["/"])).unwrap();
    down(&mut restarted, 1, 200);
    assert_eq!(sent_to(&restarted, at(1), "/x/a"), r#"Withheld(s, Downtime(200s, "disks"))"#);
    // The paths end with the downtime, and the next downtime does not inherit them.
    for seconds in [0, 100] {
        down(&mut restarted, 2, seconds);
        assert_eq!(sent_to(&restarted, at(2), "/x/a"), "root");
    }
}
