//! The address of one node's HTTP API.

use crate::Error;

/// The URL scheme of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Scheme {
    /// Without TLS.
    #[default]
    Http,
    /// With TLS.
    Https,
}

impl Scheme {
    fn prefix(self) -> &'static str {
        match self {
            Self::Http => "http://",
            Self::Https => "https://",
        }
    }
}

/// A node's `host:port` and scheme.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Endpoint {
    scheme: Scheme,
    authority: String,
}

impl Endpoint {
    /// Parses `host:port` with an optional `http://` or `https://` prefix. `scheme` is the default.
    pub(crate) fn parse(text: &str, scheme: Scheme) -> Result<Self, Error> {
        let invalid = |reason: &str| Err(Error::InvalidInput(format!("endpoint {text:?} {reason}")));
        let trimmed = text.trim();
        let explicit = [Scheme::Http, Scheme::Https]
            .into_iter()
            .find_map(|scheme| Some((scheme, trimmed.strip_prefix(scheme.prefix())?)));
        let (scheme, rest) = explicit.unwrap_or((scheme, trimmed));
        let authority = rest.trim_end_matches('/');

        let port = authority.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
        if matches!(port, None | Some(0)) {
            return invalid("has no port; write host:port, such as 127.0.0.1:21001");
        }

        // The URL parser validates the host, but also accepts parts that an endpoint must not have.
        let Ok(url) = reqwest::Url::parse(&format!("http://{authority}")) else {
            return invalid("is not an address; write host:port, such as 127.0.0.1:21001");
        };
        let only_host_and_port = url.path() == "/"
            && url.query().is_none()
            && url.fragment().is_none()
            && url.username().is_empty()
            && url.password().is_none();
        if !only_host_and_port {
            return invalid("contains more than host:port");
        }
        Ok(Self { scheme, authority: authority.to_owned() })
    }

    /// Returns `host:port`.
    pub(crate) fn authority(&self) -> &str {
        &self.authority
    }

    pub(crate) fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// Returns the URL of `path`, which starts with a slash.
    pub(crate) fn url(&self, path: &str) -> Result<reqwest::Url, Error> {
        reqwest::Url::parse(&format!("{}{}{path}", self.scheme.prefix(), self.authority))
            .map_err(|error| Error::InvalidInput(format!("{path:?} is not a valid URL path: {error}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_parses_with_and_without_scheme() {
        for (text, scheme, authority) in [
            ("127.0.0.1:21001", Scheme::Https, "127.0.0.1:21001"),
            ("http://node-1:80/", Scheme::Http, "node-1:80"),
            ("https://node-1:443", Scheme::Https, "node-1:443"),
            (" [::1]:21001 ", Scheme::Https, "[::1]:21001"),
        ] {
            let endpoint = Endpoint::parse(text, Scheme::Https).unwrap();
            assert_eq!((endpoint.scheme(), endpoint.authority()), (scheme, authority), "{text}");
        }
        let url = Endpoint::parse("a:1", Scheme::Https).unwrap().url("/x?y").unwrap();
        assert_eq!(url.as_str(), "https://a:1/x?y");
    }

    #[test]
    fn malformed_endpoint_is_rejected() {
        for text in
            ["", "node-1", "https://node-1", "http://a:1/path", "user@a:1", "a:0", "a:99999", "a b:1", "::1"]
        {
            assert!(matches!(Endpoint::parse(text, Scheme::Http), Err(Error::InvalidInput(_))), "{text}");
        }
    }
}
