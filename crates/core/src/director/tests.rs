//! Tests of cases that the simulator reaches rarely or never.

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
fn who_offers_nothing_displaces_nobody_who_offers_nothing() {
    let (mut director, _) = pair();
    assert_eq!(director.receive(at(0), name("s"), ad("a", &[])), Ok(()));
    assert_eq!(director.receive(at(1), name("s"), ad("b", &[])), Err(AdRejection::NameTaken(url("a"))));
    assert_eq!(director.receive(at(2), name("s"), ad("b", &["/x"])), Ok(()));
}

#[test]
fn a_number_belongs_to_one_life_of_one_director() {
    let (mut first, mut second) = pair();
    first.receive(at(0), name("old"), ad("a", &["/old"])).unwrap();
    sync(&mut second, &mut first, at(0));
    let mut again = Director::new(at(1), 3, url("d1"));
    again.receive(at(1), name("new"), ad("b", &["/new"])).unwrap();
    sync(&mut second, &mut again, at(1));
    assert_eq!(sent_to(&second, at(1), "/new"), "new");
}

#[test]
fn an_ad_that_was_forgotten_during_a_long_cut_is_asked_for_again() {
    let (mut first, mut second) = pair();
    for second_of_day in [0, 4000, 4001] {
        first.receive(at(second_of_day), name("s"), ad("a", &["/x"])).unwrap();
        sync(&mut second, &mut first, at(second_of_day));
    }
    assert_eq!(sent_to(&second, at(4001), "/x"), "s");
}

#[test]
fn a_director_says_that_nobody_has_a_path_only_while_it_has_been_listening() {
    let (mut director, _) = pair();
    let choices = [9, 16, 60, 69, 76].map(|second| {
        let before = sent_to(&director, at(second), "/x");
        director.tick(at(second));
        before
    });
    assert_eq!(choices, ["Unknown", "Nowhere", "Unknown", "Unknown", "Nowhere"]);
}

#[test]
fn the_longest_prefix_wins_by_whole_segments_in_any_spelling() {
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
fn paths_are_spread_over_equal_services_and_only_those_of_one_that_goes_move() {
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
fn a_service_that_is_off_is_remembered_through_its_downtime_and_no_longer() {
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
fn no_client_is_sent_in_circles_and_no_two_directors_share_a_url() {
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
fn a_generation_is_of_one_process_and_says_one_thing() {
    let (mut director, _) = pair();
    let first = |path| Ad { instance: "i".to_owned(), generation: 1, ..ad("a", &[path]) };
    let taken = ["/b", "/a", "/c", "/b"].map(|path| director.receive(at(0), name("s"), first(path)).is_ok());
    assert_eq!(taken, [true, false, false, true]);
    assert!(Ad { generation: 1, ..ad("a", &[]) }.check().is_err());
}
