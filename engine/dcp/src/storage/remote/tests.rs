//! Credentials, refusals and deletes, against test doubles of the stores on loopback.

use std::{
    collections::BTreeSet,
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::TcpListener,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tempfile::TempDir;
use time::OffsetDateTime;

use super::*;

const STORED: &str = "200 OK\r\netag: \"1\"";

/// Serves a function from a request's text to the status, headers and body. Returns its URL.
fn serve(mut answer: impl FnMut(&str) -> (String, String) + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let (mut reader, mut request) = (BufReader::new(&stream), String::new());
            while reader.read_line(&mut request).unwrap() > 2 {}
            let length = between(&request, "content-length: ", "\r").parse().unwrap_or(0);
            reader.take(length).read_to_string(&mut request).unwrap();
            let (head, body) = answer(&request);
            let head = format!("HTTP/1.1 {head}\r\ncontent-length: {}", body.len());
            let body = if request.starts_with("HEAD") { "" } else { &body };
            let _ = write!(stream, "{head}\r\nconnection: close\r\n\r\n{body}");
        }
    });
    url
}

pub(super) fn between<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
    text.split_once(start).and_then(|(_, rest)| rest.split(end).next()).unwrap_or_default()
}

fn open(url: &str, variables: &[(&str, &str)]) -> io::Result<Remote> {
    let variables = variables.iter().map(|&(name, value)| (name.into(), value.into()));
    Remote::new(url, |location| location.client_from_variables(variables))
}

/// A double of S3, and a home folder with a profile.
struct Aws {
    home: TempDir,
    endpoint: String,
    /// The access key of each request.
    signers: Arc<Mutex<Vec<String>>>,
}

impl Aws {
    /// A key is refused while a file of its name holds an error code.
    fn new() -> Self {
        let (home, signers) = (TempDir::new().unwrap(), Arc::<Mutex<Vec<String>>>::default());
        fs::create_dir(home.path().join(".aws")).unwrap();
        let (folder, log) = (home.path().to_owned(), Arc::clone(&signers));
        let endpoint = serve(move |request| {
            let key = between(request, "Credential=", "/");
            log.lock().push(key.into());
            let Ok(code) = fs::read_to_string(folder.join(key)) else {
                return (STORED.into(), String::new());
            };
            let (head, message) = match code.as_str() {
                "ExpiredToken" => ("400 ", "<Message>The provided token has expired.</Message>"),
                "PermanentRedirect" => ("301 \r\nx-amz-bucket-region: eu-west-3", ""),
                _ => ("403 ", ""),
            };
            let token = between(request, "x-amz-security-token: ", "\r");
            (head.into(), format!("<Error><Code>{code}</Code>{message}<Token-0>{token}</Token-0>"))
        });
        Self { home, endpoint, signers }
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.home.path().join(name), text).unwrap();
    }

    fn set_key(&self, key: &str) {
        let secrets = "aws_secret_access_key=SECRET\naws_session_token=SECRET";
        self.write(".aws/credentials", &format!("[default]\naws_access_key_id={key}\n{secrets}"));
    }

    /// `credential_process` runs a shell script in the home folder.
    fn set_process(&self, script: &str) {
        let home = self.home.path().display();
        self.write("a script", &format!("cd '{home}'; {script}"));
        let profile = format!("[default]\ncredential_process = sh \"{home}/a script\" SECRET");
        self.write(".aws/config", &profile);
    }

    /// Its keys are `k1`, `k2` and so on.
    fn set_counting_process(&self, more_fields: &str) {
        let fields = format!(r#""Version": 1, "SecretAccessKey": "SECRET"{more_fields}"#);
        let print = format!(r#"printf '{{"AccessKeyId": "k%d", {fields}}}' $(wc -l <runs)"#);
        self.set_process(&format!("echo >>runs; {print}"));
    }

    fn open(&self) -> io::Result<Remote> {
        let variables = [
            ("HOME", self.home.path().to_str().unwrap()),
            ("AWS_ENDPOINT_URL", &self.endpoint),
            ("AWS_METADATA_ENDPOINT", &self.endpoint),
        ];
        open("s3://bucket/run", &variables)
    }

    fn signers(&self) -> Vec<String> {
        std::mem::take(&mut self.signers.lock())
    }
}

#[test]
fn a_refused_request_is_repeated_with_the_files_new_key() {
    let aws = Aws::new();
    aws.set_key("old");
    let remote = aws.open().unwrap();
    aws.write("old", "ExpiredToken");

    // A file that is being rewritten does not make the client fall back to the instance's role.
    aws.write(".aws/credentials", "");
    let error = remote.replace("a", b"x").unwrap_err().to_string();
    assert!(error.contains("(ExpiredToken); cannot renew the credentials: AWS profile"), "{error}");
    assert_eq!(aws.signers(), ["old"]);

    aws.set_key("new");
    remote.replace("a", b"x").unwrap();
    remote.claim("b", b"x").unwrap();
    assert_eq!(aws.signers(), ["old", "new", "new"]);
}

#[test]
fn every_refusal_gives_the_stores_reason_and_no_secret() {
    let aws = Aws::new();
    aws.set_key("key");
    let remote = aws.open().unwrap();
    for (code, reason) in [
        ("ExpiredToken", "The provided token has expired. (ExpiredToken)"),
        ("AccessDenied", "AccessDenied"),
        (
            "PermanentRedirect",
            "the bucket is in another region: set AWS_REGION=eu-west-3 (PermanentRedirect)",
        ),
    ] {
        aws.write("key", code);
        let results = [
            Storage::open(&remote, "a").map(drop),
            remote.create("a").map(drop),
            remote.read_small("a", 1).map(drop),
            remote.list("a").map(drop),
            remote.claim("a", b"x"),
            remote.replace("a", b"x"),
            remote.remove("a"),
        ];
        assert_eq!(results.map(|result| result.unwrap_err().to_string()), [reason; 7]);
    }
}

#[test]
fn what_a_store_cannot_do_is_named() {
    let endpoint = serve(|request| {
        let head = match request.split(' ').next() {
            Some("PUT" | "POST") => "501 Not Implemented",
            Some("DELETE") => "204 No Content",
            _ if request.contains("/zipped") => "200 OK\r\nx-goog-stored-content-encoding: gzip",
            _ => "404 Not Found",
        };
        (head.into(), String::new())
    });
    let variables = [
        ("AWS_ENDPOINT_URL", &*endpoint),
        ("AWS_ACCESS_KEY_ID", "key"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
        ("AWS_DISABLE_BULK_DELETE", "true"),
    ];
    let remote = open("s3://bucket/run", &variables[..3]).unwrap();
    for (result, cause) in [
        (remote.claim("a", b"x"), "no conditional writes"),
        (remote.remove_file("a"), "set AWS_DISABLE_BULK_DELETE=true"),
        (Storage::open(&remote, "zipped").map(drop), "Content-Encoding: gzip"),
    ] {
        let error = result.unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
    open("s3://bucket/run", &variables).unwrap().remove_file("a").unwrap();
}

#[test]
fn credential_process_runs_again_after_a_refusal_but_not_after_each() {
    let aws = Aws::new();
    aws.set_counting_process("");
    let remote = aws.open().unwrap();
    remote.replace("a", b"x").unwrap();
    aws.write("k1", "ExpiredToken");
    let started = Instant::now();
    remote.replace("a", b"x").unwrap();
    assert_eq!(aws.signers(), ["k1", "k1", "k2"]);

    (2..9).for_each(|n| aws.write(&format!("k{n}"), "AccessDenied"));
    (0..5).for_each(|_| assert!(remote.replace("a", b"x").is_err()));
    let runs = fs::read(aws.home.path().join("runs")).unwrap().len() as u64;
    assert!(runs <= 2 + started.elapsed().as_secs() / credentials::INTERVAL.as_secs(), "{runs}");
}

#[test]
fn credential_process_runs_again_by_its_expiration_without_a_refusal() {
    let aws = Aws::new();
    let end = OffsetDateTime::now_utc() + Duration::from_secs(2);
    let (hour, minute, second) = end.to_hms();
    let end = format!("{}T{hour:02}:{minute:02}:{second:02}+00:00", end.date());
    aws.set_counting_process(&format!(r#", "Expiration": "{end}""#));
    let (remote, started) = (aws.open().unwrap(), Instant::now());
    while aws.signers().iter().all(|key| key == "k1") {
        assert!(started.elapsed() < Duration::from_secs(60), "the first key is still in use");
        std::thread::sleep(Duration::from_millis(100));
        remote.replace("a", b"x").unwrap();
    }
}

#[test]
fn a_failing_credential_process_is_named_without_its_secrets() {
    let aws = Aws::new();
    let keys = r#""Version": 1, "AccessKeyId": "k", "SecretAccessKey": "SECRET""#;
    for (script, cause) in [
        ("echo SECRET; echo log in first >&2; exit 3", "exit status: 3: log in first"),
        ("echo SECRET", "not a JSON object"),
        (r#"echo '{"Version": 1, "AccessKeyId": "SECRET"}'"#, "has no SecretAccessKey"),
        (&format!(r#"echo '{{{keys}, "Expiration": "SECRET"}}'"#), "Expiration is not a time"),
        (&format!(r#"echo '{{{keys}, "SessionToken": "SECRET é"}}'"#), "non-ASCII"),
        ("yes SECRET", "ended with"),
    ] {
        aws.set_process(script);
        let error = aws.open().unwrap_err().to_string();
        assert!(error.starts_with("credential_process of AWS profile \"default\""), "{error}");
        assert!(error.contains(cause) && !error.contains("SECRET"), "{error}");
    }
    let hung = credentials::run("sleep 600".into(), Duration::from_millis(10));
    let error = Pending::start(hung).unwrap().wait().unwrap_err();
    assert_eq!(error.to_string(), "sleep did not finish within 10ms");
}

#[test]
fn a_rotated_google_key_file_is_used() {
    let endpoint = serve(|request| {
        (if request.starts_with("PUT /new/") { STORED } else { "401 " }.into(), String::new())
    });
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("key.json");
    // Without OAuth, only the URL tells two keys apart.
    let write = |kind: &str, name: &str| {
        let key = serde_json::json!({
            "type": kind, "private_key": "", "private_key_id": "", "client_email": "",
            "disable_oauth": true, "gcs_base_url": format!("{endpoint}/{name}"),
        });
        fs::write(&file, key.to_string()).unwrap();
    };
    let variables =
        [("GOOGLE_SERVICE_ACCOUNT", file.to_str().unwrap()), ("GOOGLE_ALLOW_HTTP", "true")];
    let open = || open("gs://bucket/run", &variables);
    write("service_account", "old");
    let remote = open().unwrap();
    assert_eq!(remote.replace("a", b"x").unwrap_err().kind(), io::ErrorKind::PermissionDenied);
    write("service_account", "new");
    remote.replace("a", b"x").unwrap();
    write("external_account", "new");
    assert!(open().unwrap_err().to_string().contains("\"external_account\", which is not"));
}

/// A double of Azure with a hierarchical namespace. Directories end in a slash. The first delete of
/// each name is throttled inside the batch's response.
fn azure(names: Arc<Mutex<BTreeSet<String>>>) -> String {
    let mut throttled = BTreeSet::new();
    serve(move |request| {
        let (request, mut names) = (request.replace("%2F", "/"), names.lock());
        if request.starts_with("GET") {
            let prefix = between(&request, "prefix=", " ").split('&').next().unwrap();
            let is_shallow = request.contains("delimiter=");
            let entries = names.iter().filter_map(|name| {
                let rest = name.strip_prefix(prefix).filter(|rest| !rest.is_empty())?;
                let is_child = !rest.trim_end_matches('/').contains('/');
                let properties = "<Last-Modified>Thu, 01 Jul 2021 10:44:59 GMT</Last-Modified>\
                    <Content-Length>1</Content-Length><Content-Type>text/plain</Content-Type>";
                let (tag, more) = match name.ends_with('/') {
                    true => (is_shallow && is_child).then_some(("BlobPrefix", String::new()))?,
                    false => ("Blob", format!("<Properties>{properties}</Properties>")),
                };
                Some(format!("<{tag}><Name>{name}</Name>{more}</{tag}>"))
            });
            let blobs: String = entries.collect();
            let body = format!("<EnumerationResults><Blobs>{blobs}</Blobs></EnumerationResults>");
            return ("200 OK".into(), body);
        }
        let name = between(between(&request, "DELETE ", " "), "container/", "?");
        let directory = format!("{name}/");
        let status = if throttled.insert(name.to_owned()) {
            "503 Server Busy"
        } else if names.iter().any(|other| other.starts_with(&directory) && *other != directory) {
            "409 This operation is not permitted on a non-empty directory"
        } else {
            names.retain(|other| other != name && *other != directory);
            "202 Accepted"
        };
        let body = format!("--b\r\nContent-ID: 0\r\n\r\nHTTP/1.1 {status}\r\n\r\n--b--\r\n");
        ("202 \r\ncontent-type: multipart/mixed; boundary=b".into(), body)
    })
}

#[test]
fn azure_directories_are_deleted_deepest_first_despite_throttling() {
    let names = "run/a/ run/a/.metadata run/a/b/ run/a/b/c/ run/a/b/c/file run/a/empty/ run/kept";
    let names = Arc::new(Mutex::new(names.split(' ').map(String::from).collect::<BTreeSet<_>>()));
    let endpoint = azure(Arc::clone(&names));
    let connection = format!("AccountName=account;AccountKey=a2V5;BlobEndpoint={endpoint}");
    let remote = open("az://container/run", &[("AZURE_STORAGE_CONNECTION_STRING", &connection)]);
    remote.unwrap().remove("a").unwrap();
    assert_eq!(*names.lock(), ["run/kept".to_owned()].into());
}

#[test]
fn only_the_code_of_an_error_makes_it_transient() {
    let requests = Arc::new(Mutex::new(0));
    let count = Arc::clone(&requests);
    let remote = open_double(move |request| {
        let mut count = count.lock();
        *count += 1;
        match *count {
            _ if request.contains("SlowDown") => ("404 Not Found".into(), String::new()),
            1 => ("409 Conflict".into(), "<Error><Code>OperationAborted</Code></Error>".into()),
            _ => (STORED.into(), String::new()),
        }
    });
    remote.replace("a", b"x").unwrap();
    assert_eq!(*requests.lock(), 2);
    assert_eq!(remote.open("SlowDown/a").err().unwrap().kind(), io::ErrorKind::NotFound);
}

#[test]
fn a_completion_that_sends_spaces_is_not_repeated() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let remote = open_at(&format!("http://{}", listener.local_addr().unwrap()));
    // It answers only one request, over twice the time that a silent one would get.
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        BufReader::new(&stream).lines().map(Result::unwrap).find(String::is_empty);
        write!(stream, "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n").unwrap();
        for _ in 0..20 {
            std::thread::sleep(Duration::from_millis(200));
            write!(stream, " ").unwrap();
        }
        let result = "<InitiateMultipartUploadResult><UploadId>1</UploadId>";
        write!(stream, "{result}</InitiateMultipartUploadResult>").unwrap();
    });
    let start = |key: Key| async move { key.store.create_multipart(&key.path).await };
    assert_eq!(remote.object("a").unwrap().request(SHORT, start).unwrap(), "1");
}

fn open_double(answer: impl FnMut(&str) -> (String, String) + Send + 'static) -> Remote {
    open_at(&serve(answer))
}

pub(super) fn open_at(endpoint: &str) -> Remote {
    let variables = [
        ("AWS_ENDPOINT_URL", endpoint),
        ("AWS_ACCESS_KEY_ID", "key"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
    ];
    open("s3://bucket/run", &variables).unwrap()
}

#[test]
fn a_listing_repeats_only_the_page_that_failed() {
    let (log, pages) = std::sync::mpsc::channel();
    let mut failure = Some("503 ".to_owned());
    let remote = open_double(move |request| {
        let page: u32 = between(request, "continuation-token=", "&").parse().unwrap_or(0);
        log.send(page).unwrap();
        let next = match page {
            2 if request.contains("endless") => "1".to_owned(),
            2 => String::new(),
            _ => (page + 1).to_string(),
        };
        let body = format!(
            "<ListBucketResult><CommonPrefixes><Prefix>run/{page}/</Prefix></CommonPrefixes>\
             <NextContinuationToken>{next}</NextContinuationToken></ListBucketResult>"
        );
        (failure.take_if(|_| page == 2).unwrap_or(STORED.into()), body)
    });
    assert_eq!(remote.list("").unwrap(), ["0", "1", "2"]);
    assert_eq!(Vec::from_iter(pages.try_iter()), [0, 1, 2, 2]);
    assert!(remote.list("endless").unwrap_err().to_string().contains("repeats a page"));
}

#[test]
fn a_listing_that_arrives_slowly_is_not_repeated() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let remote = open_at(&format!("http://{}", listener.local_addr().unwrap()));
    // It answers only one request, for longer than a silent one would get.
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        BufReader::new(&stream).lines().map(Result::unwrap).find(String::is_empty);
        write!(stream, "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n<ListBucketResult>").unwrap();
        for name in 0..35 {
            std::thread::sleep(Duration::from_millis(200));
            write!(stream, "<CommonPrefixes><Prefix>run/{name}/</Prefix></CommonPrefixes>")
                .unwrap();
        }
        write!(stream, "</ListBucketResult>").unwrap();
    });
    assert_eq!(remote.list("").unwrap().len(), 35);
}

#[test]
fn a_range_and_the_length_of_its_object_take_one_request() {
    let (log, ranges) = std::sync::mpsc::channel();
    let remote = open_double(move |request| {
        log.send(between(request, "range: ", "\r").to_owned()).unwrap();
        ("206 \r\netag: \"1\"\r\ncontent-range: bytes 2-4/26".into(), "cde".into())
    });
    let mut bytes = [0; 3];
    assert_eq!(remote.read_range("alphabet", 2, &mut bytes).unwrap(), 26);
    assert_eq!(&bytes, b"cde");
    assert_eq!(Vec::from_iter(ranges.try_iter()), ["bytes=2-4"]);
}
