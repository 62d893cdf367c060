//! Tests the testbed's DynamoDB Local server.

use std::{
    io::{Read, Write},
    net::TcpStream,
    time::{Duration, Instant},
};

use tenure_testbed::dynamodb::DynamoDbLocal;

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn the_local_server_responds_to_requests_until_it_is_dropped() {
    let server = DynamoDbLocal::start();
    let address = server.url().trim_start_matches("http://").to_owned();
    let mut connection = TcpStream::connect(&address).unwrap();
    connection.write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    let mut response = String::new();
    connection.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 4"), "{response}");
    drop(server);
    let start = Instant::now();
    while TcpStream::connect(&address).is_ok() {
        assert!(start.elapsed() < TIMEOUT, "the port is still open");
    }
}
