//! Builds `object_store` options from the variables and files that the vendor's own tools read.

use std::collections::BTreeMap;
use std::io;

use object_store::ObjectStoreScheme;

use super::credentials::Source;

/// Names are in lower case.
pub(super) type Options = BTreeMap<String, String>;

const S3_ENDPOINTS: [&str; 3] = ["aws_endpoint", "aws_endpoint_url", "aws_endpoint_url_s3"];
const OTHER_ENDPOINTS: [&str; 3] = ["google_base_url", "azure_storage_endpoint", "azure_endpoint"];

/// Only variables with the vendor's prefix count: a bare `TOKEN` belongs to some other program.
/// Credentials that may change are left to the returned source.
pub(super) fn options(
    scheme: &ObjectStoreScheme,
    variables: impl Iterator<Item = (String, String)>,
) -> io::Result<(Options, Option<Source>)> {
    let set = variables.filter(|(_, value)| !value.trim().is_empty());
    let mut options: Options =
        set.map(|(name, value)| (name.to_ascii_lowercase(), value.trim().to_owned())).collect();
    let (prefix, source) = match scheme {
        ObjectStoreScheme::AmazonS3 => ("aws_", add_aws_profile(&mut options)?.map(Source::Aws)),
        ObjectStoreScheme::MicrosoftAzure => {
            add_azure(&mut options);
            ("azure_", None)
        }
        ObjectStoreScheme::GoogleCloudStorage => {
            ("google_", google_key_file(&mut options).map(Source::Google))
        }
        _ => return Ok((Options::new(), None)),
    };
    options.retain(|name, _| name.starts_with(prefix));
    for name in S3_ENDPOINTS.into_iter().chain(OTHER_ENDPOINTS) {
        let Some(endpoint) = options.get(name) else { continue };
        let url = url::Url::parse(endpoint).ok().filter(|_| !endpoint.contains(' '));
        match url.as_ref().map(url::Url::scheme) {
            Some("https") => {}
            Some("http") => set_default(&mut options, &format!("{prefix}allow_http"), "true"),
            _ => {
                let name = name.to_ascii_uppercase();
                // The message omits the value, which may contain a password.
                return Err(invalid(format!("{name} is not an http(s):// URL")));
            }
        }
    }
    check_header_values(&options)?;
    Ok((options, source))
}

/// Rejects values that are invalid in a header or a host name, on which the client would panic.
pub(super) fn check_header_values(options: &Options) -> io::Result<()> {
    for name in ["aws_access_key_id", "aws_session_token", "aws_region", "aws_default_region"] {
        if options.get(name).is_some_and(|value| !value.bytes().all(|b| b.is_ascii_graphic())) {
            let name = name.to_ascii_uppercase();
            return Err(invalid(format!("{name} contains a space or a non-ASCII character")));
        }
    }
    Ok(())
}

fn set_default(options: &mut Options, name: &str, value: &str) {
    options.entry(name.into()).or_insert_with(|| value.into());
}

/// A profile in `~/.aws/config` and `~/.aws/credentials`.
pub(super) struct Profile {
    pub(super) name: String,
    /// Each path, and whether a variable names it.
    files: Vec<(String, bool)>,
}

impl Profile {
    fn new(options: &Options) -> Self {
        let files = [("aws_config_file", "config"), ("aws_shared_credentials_file", "credentials")];
        let files = files.into_iter().filter_map(|(variable, file)| match options.get(variable) {
            Some(path) => Some((path.clone(), true)),
            None => Some((format!("{}/.aws/{file}", options.get("home")?), false)),
        });
        let name = options.get("aws_profile").map_or("default", String::as_str).to_owned();
        Self { name, files: files.collect() }
    }

    pub(super) fn read(&self) -> io::Result<Options> {
        let mut keys = Options::new();
        for (path, is_named) in &self.files {
            match std::fs::read_to_string(path) {
                Ok(text) => keys.extend(section(&text, &self.name)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                // A container's user may have somebody else's home.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied && !is_named => {}
                Err(error) => return Err(invalid(format!("cannot read {path}: {error}"))),
            }
        }
        Ok(keys)
    }
}

/// Fills unset options from the AWS profile. Returns the profile if it supplies the credentials.
fn add_aws_profile(options: &mut Options) -> io::Result<Option<Profile>> {
    let source = Profile::new(options);
    let (profile, name) = (source.read()?, &source.name);
    if let Some(region) = profile.get("region") {
        set_default(options, "aws_default_region", region);
    }
    if let Some(endpoint) = profile.get("endpoint_url")
        && !S3_ENDPOINTS.iter().any(|name| options.contains_key(*name))
    {
        set_default(options, "aws_endpoint_url", endpoint);
    }
    if ["aws_access_key_id", "aws_web_identity_token_file"].iter().any(|n| options.contains_key(*n))
    {
        return Ok(None);
    }
    if profile.is_empty() && name != "default" {
        return Err(invalid(format!(
            "AWS_PROFILE = {name:?} is in neither the AWS config file nor the credentials file"
        )));
    }
    let unsupported = ["role_arn", "sso_session", "sso_start_url"];
    if let Some(key) = unsupported.iter().find(|key| profile.contains_key(**key)) {
        return Err(invalid(format!(
            "AWS profile {name:?} uses {key}, which is not supported: use an instance role, or \
             another profile with credential_process = aws configure export-credentials --profile \
             {name} --format process"
        )));
    }
    let keys = ["aws_access_key_id", "aws_secret_access_key", "credential_process"];
    Ok(keys.iter().any(|key| profile.contains_key(*key)).then_some(source))
}

/// The file that the client takes its key from, if any.
fn google_key_file(options: &mut Options) -> Option<String> {
    if ["google_service_account_key", "google_bearer_token"]
        .iter()
        .any(|n| options.contains_key(*n))
    {
        return None;
    }
    if let Some(home) = options.get("home") {
        let login = format!("{home}/.config/gcloud/application_default_credentials.json");
        if std::path::Path::new(&login).exists() {
            set_default(options, "google_application_credentials", &login);
        }
    }
    let names =
        ["google_service_account_path", "google_service_account", "google_application_credentials"];
    names.iter().find_map(|name| options.get(*name).cloned())
}

/// Parses the INI section `[NAME]` or `[profile NAME]`. Nested keys count only below `s3 =`.
fn section(text: &str, name: &str) -> Options {
    let mut keys = Options::new();
    let mut inside = false;
    let mut skips_nested = false;
    for raw in text.trim_start_matches('\u{feff}').split(['\n', '\r']) {
        let line = raw.trim();
        if line.starts_with(['#', ';']) || skips_nested && raw.starts_with([' ', '\t']) {
            continue;
        }
        if let Some((header, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            inside = header.trim().trim_start_matches("profile ").trim().trim_matches('"') == name;
            skips_nested = false;
        } else if inside && let Some((key, value)) = line.split_once('=') {
            let (key, value) = (key.trim().to_ascii_lowercase(), value.trim());
            skips_nested = value.is_empty() && key != "s3";
            keys.extend((!value.is_empty()).then(|| (key, value.to_owned())));
        }
    }
    keys
}

/// Translates the variables of the Azure CLI and of managed identities.
fn add_azure(options: &mut Options) {
    let connection = options.remove("azure_storage_connection_string").unwrap_or_default();
    let fields: BTreeMap<_, _> = connection.split(';').filter_map(|f| f.split_once('=')).collect();
    for (from, to) in [
        ("azure_storage_account", "azure_storage_account_name"),
        ("azure_storage_key", "azure_storage_account_key"),
        ("identity_endpoint", "azure_identity_endpoint"),
    ] {
        if let Some(value) = options.remove(from) {
            set_default(options, to, &value);
        }
    }
    for (from, to) in [
        ("AccountName", "azure_storage_account_name"),
        ("AccountKey", "azure_storage_account_key"),
        ("SharedAccessSignature", "azure_storage_sas_token"),
        ("BlobEndpoint", "azure_storage_endpoint"),
        ("UseDevelopmentStorage", "azure_storage_use_emulator"),
    ] {
        if let Some(value) = fields.get(from) {
            set_default(options, to, value);
        }
    }
    if let Some((account, suffix)) = fields.get("AccountName").zip(fields.get("EndpointSuffix")) {
        set_default(options, "azure_storage_endpoint", &format!("https://{account}.blob.{suffix}"));
    }
}

pub(super) fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, why.into())
}

#[cfg(test)]
mod tests {
    use ObjectStoreScheme::{AmazonS3, MicrosoftAzure};

    use super::*;

    /// Takes and returns `name=value` words.
    fn resolve(scheme: &ObjectStoreScheme, variables: &str) -> String {
        let pairs = variables.split(' ').filter_map(|pair| pair.split_once('='));
        let found = options(scheme, pairs.map(|(name, value)| (name.into(), value.into())));
        let complete = |(mut found, source): (Options, Option<Source>)| -> io::Result<Options> {
            if let Some(source) = source {
                found.extend(source.read()?.options);
            }
            Ok(found)
        };
        match found.and_then(complete) {
            Ok(found) => {
                found.iter().map(|(k, v)| format!("{k}={v}")).collect::<Vec<_>>().join(" ")
            }
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn only_the_vendors_variables_count() {
        let variables = "TOKEN=t ENDPOINT=e REGION=r AWS_REGION=eu AWS_SESSION_TOKEN= \
                         AZURE_STORAGE_CONNECTION_STRING=AccountName=a;AccountKey=k==";
        assert_eq!(resolve(&AmazonS3, variables), "aws_region=eu");
        let azure = "azure_storage_account_key=k== azure_storage_account_name=a";
        assert_eq!(resolve(&MicrosoftAzure, variables), azure);
        assert!(resolve(&AmazonS3, "AWS_ENDPOINT_URL=minio:9000").contains("is not an http"));
    }

    #[test]
    fn an_aws_profile_fills_in_what_variables_leave_open() {
        let home = tempfile::tempdir().unwrap();
        let folder = home.path().join(".aws");
        std::fs::create_dir(&folder).unwrap();
        let config = "[profile a]\nsts =\n  endpoint_url = x\nregion = eu\n[profile b]\nrole_arn=r";
        std::fs::write(folder.join("config"), config).unwrap();
        let keys = "\u{feff}[default]\r\naws_access_key_id=d\r\naws_secret_access_key=s\r\n\
                    [a]\r\naws_access_key_id = i\r\naws_secret_access_key=s\r\n";
        std::fs::write(folder.join("credentials"), keys).unwrap();
        for (variables, expected) in [
            ("", "aws_access_key_id=d"),
            ("AWS_PROFILE=a", "aws_access_key_id=i aws_default_region=eu aws_profile=a"),
            ("AWS_PROFILE=a AWS_ACCESS_KEY_ID=v", "aws_access_key_id=v aws_default_region=eu"),
            ("AWS_PROFILE=b", "AWS profile \"b\" uses role_arn"),
            ("AWS_PROFILE=c", "AWS_PROFILE = \"c\" is in neither"),
        ] {
            let found = resolve(&AmazonS3, &format!("HOME={} {variables}", home.path().display()));
            assert!(found.starts_with(expected), "{variables}: {found}");
        }
    }
}
