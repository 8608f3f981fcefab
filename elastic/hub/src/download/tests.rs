use std::{
    io::{BufRead, BufReader},
    net::TcpListener,
    thread::{self, JoinHandle},
};

use super::*;

/// A test double of a server that gives these answers. Its thread returns the requests' headers.
fn serve(answers: Vec<String>) -> (String, JoinHandle<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let thread = thread::spawn(move || {
        let mut requests = String::new();
        for answer in answers {
            let (mut stream, _) = listener.accept().unwrap();
            let lines = BufReader::new(&stream).lines().map(Result::unwrap);
            requests.extend(lines.take_while(|line| !line.is_empty()));
            let response = format!("HTTP/1.1 {answer}\r\nconnection: close\r\n\r\n");
            stream.write_all(response.as_bytes()).unwrap();
        }
        requests
    });
    (url, thread)
}

#[test]
fn an_expired_login_hides_no_public_file() {
    let refusal = || "401 Unauthorized".to_owned();
    let to_cdn = "302 Found\r\nlocation: http://localhost:9\r\netag: a\r\nx-linked-size: 7";
    let (url, server) = serve(vec![refusal(), to_cdn.into(), refusal(), refusal()]);
    let mut hub = Hub::new(Repo { cache: PathBuf::new(), kind: Kind::Model, name: "m" }).unwrap();
    (hub.client, hub.has_token) = (http_client(Some("expired"), same_origin).unwrap(), true);

    assert_eq!(hub.head(&url).unwrap(), ("a".into(), 7));
    assert!(hub.head(&url).unwrap_err().message.contains("`hf auth whoami`"));
    assert_eq!(server.join().unwrap().matches("Bearer expired").count(), 2);
}

#[test]
fn redirects_keep_the_range_and_only_the_hub_gets_the_token() {
    let redirect = |to: &str| format!("302 Found\r\nlocation: {to}");
    let (cdn_url, cdn) = serve(vec![redirect("/file"), "206 Partial Content".into()]);
    let (hub_url, server) = serve(vec![redirect("/renamed"), redirect(&cdn_url)]);
    let mut hub = Hub::new(Repo { cache: PathBuf::new(), kind: Kind::Model, name: "m" }).unwrap();
    hub.client = http_client(Some("secret"), same_origin).unwrap();

    assert_eq!(hub.get(&hub_url, Some(7)).unwrap().status(), StatusCode::PARTIAL_CONTENT);
    assert_eq!(server.join().unwrap().matches("Bearer secret").count(), 2);
    let requests = cdn.join().unwrap();
    assert_eq!(requests.matches("bytes=7-").count(), 2);
    assert!(!requests.contains("secret"), "{requests}");
}
