//! Parses storage account connection strings.

use pilotman_core::address::unquote;
use pilotman_core::{Error, Result};

/// The environment variable that Azure's own tools read.
pub(crate) const VARIABLE: &str = "AZURE_STORAGE_CONNECTION_STRING";

/// The settings that don't concern locks, such as the endpoints of the account's other services.
const IGNORED: [&str; 9] = [
    "accountkeyname",
    "blobsecondaryendpoint",
    "developmentstorageproxyuri",
    "fileendpoint",
    "filesecondaryendpoint",
    "queueendpoint",
    "queuesecondaryendpoint",
    "tableendpoint",
    "tablesecondaryendpoint",
];

/// The parts of a connection string that concern blobs.
#[derive(Default)]
pub(crate) struct ConnectionString {
    pub(crate) account: Option<String>,
    pub(crate) key: Option<String>,
    pub(crate) sas: Option<String>,
    pub(crate) blob_endpoint: Option<String>,
    protocol: Option<String>,
    suffix: Option<String>,
    /// Whether the string contains `UseDevelopmentStorage=true`, which selects the storage emulator.
    pub(crate) emulator: bool,
}

impl ConnectionString {
    /// Parses `Name=value;Name=value`. The text is secret, so errors mention only the names of well-known settings.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let mut parsed = Self::default();
        let mut seen_names = Vec::new();
        for (part, number) in unquote(text).split(';').map(str::trim).filter(|part| !part.is_empty()).zip(1..) {
            let Some((name, value)) = part.split_once('=') else {
                return Err(invalid("has a part that is not Name=value"));
            };
            let name = name.trim().to_ascii_lowercase();
            let value = value.trim();
            if seen_names.contains(&name) {
                return Err(invalid("has the same name twice"));
            }
            let non_empty_value = || Some(value.to_owned()).filter(|value| !value.is_empty());
            match name.as_str() {
                "accountname" => parsed.account = non_empty_value(),
                "accountkey" => parsed.key = non_empty_value(),
                "sharedaccesssignature" => parsed.sas = non_empty_value(),
                "blobendpoint" => parsed.blob_endpoint = non_empty_value(),
                "defaultendpointsprotocol" => parsed.protocol = non_empty_value(),
                "endpointsuffix" => parsed.suffix = non_empty_value(),
                "usedevelopmentstorage" => parsed.emulator = value.eq_ignore_ascii_case("true"),
                "developmentstorageproxyuri" if !value.is_empty() => {
                    return Err(invalid("has a proxy for the emulator, which is not supported")
                        .with_advice("set the address of the emulator with BlobEndpoint"));
                }
                name if IGNORED.contains(&name) => {}
                // A mistyped endpoint or suffix would select another server, and so other locks.
                _ => {
                    return Err(invalid(&format!("has an unknown setting in part {number}")).with_advice(
                        "correct or remove it; blobs need only AccountName, AccountKey, SharedAccessSignature, \
                         BlobEndpoint, EndpointSuffix and DefaultEndpointsProtocol",
                    ));
                }
            }
            seen_names.push(name);
        }
        let has_location = parsed.account.is_some() || parsed.blob_endpoint.is_some();
        if parsed.emulator || has_location {
            Ok(parsed)
        } else {
            Err(invalid("has no account")
                .with_advice("give AccountName and AccountKey, or BlobEndpoint and SharedAccessSignature"))
        }
    }

    /// Returns the account's blob endpoint.
    pub(crate) fn endpoint(&self) -> Result<String> {
        if let Some(endpoint) = &self.blob_endpoint {
            return Ok(endpoint.clone());
        }
        let protocol = self.protocol.as_deref().unwrap_or("https").to_ascii_lowercase();
        if !matches!(protocol.as_str(), "http" | "https") {
            return Err(invalid("has a DefaultEndpointsProtocol other than http or https"));
        }
        let suffix = self.suffix.as_deref().unwrap_or("core.windows.net");
        let account = self.account.as_deref().unwrap_or_default();
        Ok(format!("{protocol}://{account}.blob.{suffix}"))
    }
}

fn invalid(problem: &str) -> Error {
    Error::misconfigured(format!("the connection string {problem}"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::AzureBlob;
    use crate::options::{Access, BlobLocation};

    fn parse_parts(text: &str) -> (String, String, &'static str) {
        let azure = AzureBlob::connection_string(text, "locks").unwrap();
        let access = match azure.access {
            Access::None => "none",
            Access::Key(_) => "key",
            Access::Sas(_) => "sas",
            Access::Identity(_) => "identity",
        };
        match azure.location {
            BlobLocation::Endpoint { endpoint, account, .. } => (endpoint.to_string(), account, access),
            _ => unreachable!("a connection string has an endpoint"),
        }
    }

    #[test]
    fn portal_strings_are_parsed() {
        let usual =
            "DefaultEndpointsProtocol=https;AccountName=contoso;AccountKey=c2VjcmV0;EndpointSuffix=core.windows.net";
        assert_eq!(parse_parts(usual), ("https://contoso.blob.core.windows.net/".into(), "contoso".into(), "key"));
        let sas = "BlobEndpoint=https://contoso.blob.core.windows.net/;QueueEndpoint=https://q/;SharedAccessSignature=sv=1&sp=rwd&sig=x";
        assert_eq!(parse_parts(sas), ("https://contoso.blob.core.windows.net/".into(), "contoso".into(), "sas"));
        let custom_endpoint = "accountname=contoso;accountkey=c2VjcmV0;blobendpoint=https://blobs.example";
        assert_eq!(parse_parts(custom_endpoint), ("https://blobs.example/".into(), "contoso".into(), "key"));
        let emulator = ("http://127.0.0.1:10000/devstoreaccount1".into(), "devstoreaccount1".into(), "key");
        assert_eq!(parse_parts("UseDevelopmentStorage=true"), emulator);
        assert_eq!(
            parse_parts("AccountName=contoso;EndpointSuffix=core.chinacloudapi.cn;").0,
            "https://contoso.blob.core.chinacloudapi.cn/"
        );
    }

    #[test]
    fn settings_of_other_services_and_of_secondaries_are_ignored() {
        for service in ["Queue", "Table", "File", "BlobSecondary", "QueueSecondary", "TableSecondary", "FileSecondary"]
        {
            let text = format!("AccountName=contoso;AccountKey=c2VjcmV0;{service}Endpoint=https://other.example/");
            assert_eq!(parse_parts(&text).0, "https://contoso.blob.core.windows.net/");
        }
    }

    #[test]
    fn errors_name_the_problem_without_secrets() {
        for (text, part) in [
            ("", "has no account"),
            ("hunter2", "not Name=value"),
            ("AccountKey=aHVudGVyMg==", "has no account"),
            ("AccountName=contoso;AccountName=hunter2", "twice"),
            ("AccountName=contoso;DefaultEndpointsProtocol=hunter2", "other than http or https"),
            ("AccountName=contoso;AccountKey=hunter2!", "base 64"),
            ("AccountName=contoso;SharedAccessSignature=hunter2", "shared access signature"),
            ("UseDevelopmentStorage=true;DevelopmentStorageProxyUri=http://h", "proxy"),
            ("BlobEndpoint=hunter2", "endpoint"),
            ("AccountName=contoso;BlobEndpiont=https://blobs.example", "unknown setting in part 2"),
            ("AccountName=contoso;AccountKey=;aHVudGVyMg==", "unknown setting in part 3"),
        ] {
            let error = AzureBlob::connection_string(text, "locks").unwrap_err().to_string();
            assert!(error.contains(part), "{text}: {error}");
            assert!(!error.contains("hunter2") && !error.contains("aHVudGVyMg"), "{error}");
        }
    }

    proptest! {
        #[test]
        fn parsing_never_panics(text in "\\PC{0,60}", key in "(AccountName|AccountKey|BlobEndpoint|SharedAccessSignature)=\\PC{0,30}") {
            let _ = AzureBlob::connection_string(&text, "locks");
            let _ = AzureBlob::connection_string(&format!("{key};{text}"), "locks");
        }
    }
}
