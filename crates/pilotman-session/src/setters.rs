//! A macro for the option setters that several database backends share.

/// Defines the listed setters in the `impl` of a backend's options. Write each setter's doc comment before its name. A
/// setter assigns the field of the same name; the certificate setters assign `certificates`. The `tls` setter takes the
/// `TlsMode` type of the module that invokes the macro.
#[macro_export]
macro_rules! option_setters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        $($crate::option_setters!(@$name $(#[$doc])*);)*
    };
    (@user $(#[$doc:meta])*) => {
        $(#[$doc])*
        pub fn user(mut self, user: impl Into<String>) -> Self {
            self.user = Some(user.into());
            self
        }
    };
    (@database $(#[$doc:meta])*) => {
        $(#[$doc])*
        pub fn database(mut self, database: impl Into<String>) -> Self {
            self.database = Some(database.into());
            self
        }
    };
    (@application_name $(#[$doc:meta])*) => {
        $(#[$doc])*
        pub fn application_name(mut self, name: impl Into<String>) -> Self {
            self.application_name = name.into();
            self
        }
    };
    (@tls $(#[$doc:meta])*) => {
        $(#[$doc])*
        pub fn tls(mut self, mode: TlsMode) -> Self {
            self.tls = mode;
            self
        }
    };
    (@tls_name $(#[$doc:meta])*) => {
        $(#[$doc])*
        pub fn tls_name(mut self, name: impl Into<String>) -> Self {
            self.tls_name = Some(name.into());
            self
        }
    };
    (@ca $(#[$doc:meta])*) => {
        $(#[$doc])*
        pub fn ca(mut self, pem: impl AsRef<[u8]>) -> Self {
            self.certificates.authorities = Some(::pilotman_connect::Source::given(pem.as_ref().to_vec()));
            self
        }
    };
    (@ca_from $(#[$doc:meta])*) => {
        $(#[$doc])*
        pub fn ca_from(mut self, source: impl Fn() -> $crate::unstable::core::Result<Vec<u8>> + Send + Sync + 'static) -> Self {
            self.certificates.authorities = Some(::pilotman_connect::Source::asked(source));
            self
        }
    };
    (@client_certificate $(#[$doc:meta])*) => {
        $(#[$doc])*
        pub fn client_certificate(mut self, certificate: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> Self {
            self.certificates.client = Some(::pilotman_connect::Source::given((certificate.as_ref().to_vec(), key.as_ref().to_vec())));
            self
        }
    };
    (@client_certificate_from $(#[$doc:meta])*) => {
        $(#[$doc])*
        pub fn client_certificate_from(
            mut self,
            source: impl Fn() -> $crate::unstable::core::Result<(Vec<u8>, Vec<u8>)> + Send + Sync + 'static,
        ) -> Self {
            self.certificates.client = Some(::pilotman_connect::Source::asked(source));
            self
        }
    };
    (@connect_timeout $(#[$doc:meta])*) => {
        $(#[$doc])*
        pub fn connect_timeout(mut self, limit: std::time::Duration) -> Self {
            self.connect_timeout = limit.into();
            self
        }
    };
    (@names $(#[$doc:meta])*) => {
        $(#[$doc])*
        pub fn names(mut self, rule: $crate::unstable::core::NameRule) -> Self {
            self.names = rule;
            self
        }
    };
    (@prefix $(#[$doc:meta])*) => {
        $(#[$doc])*
        pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
            self.prefix = prefix.into();
            self
        }
    };
    (@dotnet_rw $(#[$doc:meta])*) => {
        $(#[$doc])*
        pub fn dotnet_rw(mut self, shared: bool) -> Self {
            self.dotnet_rw = shared;
            self
        }
    };
    (@sessions $(#[$doc:meta])*) => {
        $(#[$doc])*
        pub fn sessions(mut self, options: $crate::SessionOptions) -> Self {
            self.sessions = options;
            self
        }
    };
}
