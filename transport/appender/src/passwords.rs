//! Keeps the credentials in URLs, and other known secrets, out of messages.

use parking_lot::RwLock;

/// Endings of the names of query parameters that hold a credential.
const SECRETS: [&str; 6] = ["sig", "signature", "token", "password", "secret", "key"];

static VALUES: RwLock<Vec<String>> = RwLock::new(Vec::new());

/// From now on, [`hide_passwords`] also hides these values wherever they occur.
pub fn hide_values(values: &[String]) {
    VALUES.write().extend_from_slice(values);
}

/// `text` with `***` for the credentials of URLs, and for each value of [`hide_values`].
#[must_use]
pub fn hide_passwords(text: &str) -> String {
    let values = VALUES.read();
    values.iter().fold(hide_in_urls(text), |text, value| text.replace(value, "***"))
}

/// `text` with `***` for the credentials of each URL in it. A URL need not be valid.
#[must_use]
pub fn hide_in_urls(text: &str) -> String {
    let mut parts = text.split("://");
    let mut shown = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (url, after) = part.split_at(part.find(char::is_whitespace).unwrap_or(part.len()));
        let is_http = shown.ends_with("http") || shown.ends_with("https");
        let login = url.rsplit_once('@').filter(|(before, _)| is_login(before, is_http));
        shown += if login.is_some() { "://***@" } else { "://" };
        let mut pieces = login.map_or(url, |(_, rest)| rest).split_inclusive(['?', '&']);
        shown.extend(pieces.next());
        for piece in pieces {
            let (name, value) = piece.split_once('=').unwrap_or_default();
            if SECRETS.iter().any(|secret| name.to_ascii_lowercase().ends_with(secret)) {
                let end = value.trim_end_matches(['&', '"', '\'', ')', ',', ':', ';']).len();
                shown.extend([name, "=***", &value[end..]]);
            } else {
                shown += piece;
            }
        }
        shown += after;
    }
    shown
}

/// Whether what comes before an `@` is a credential, and not a host with a path. AWS's secret keys
/// have slashes, and Azure's URLs have the container in the place of the user.
fn is_login(before: &str, is_http: bool) -> bool {
    match before.split_once('/') {
        None => is_http || before.contains(':'),
        Some((host, _)) if host.contains('@') => is_login(host, is_http),
        // A colon begins a password, unless it belongs to an HTTP port or IPv6 address.
        Some((host, _)) => host.rsplit_once(':').is_some_and(|(_, port)| {
            !(is_http && (port.parse::<u16>().is_ok() || port.ends_with(']')))
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::hide_passwords;

    #[test]
    fn only_credentials_are_hidden() {
        for (text, shown) in [
            ("open s3://me:pw@b/run:\n  no", "open s3://***@b/run:\n  no"),
            ("s3://id:12/c+d@b,gs://a:p@?w@c", "s3://***@b,gs://***@c"),
            ("(https://token@host:9/a)", "(https://***@host:9/a)"),
            ("\"az://c/p?sv=1&sig=a%3D\": no", "\"az://c/p?sv=1&sig=***\": no"),
        ] {
            assert_eq!(hide_passwords(text), shown);
        }
        let harmless = "abfs://c@account/p http://host:9000/a@b?step=1 s3://b/key=1:2@c a:b@c ://";
        assert_eq!(hide_passwords(harmless), harmless);
    }
}
