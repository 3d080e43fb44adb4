//! Error responses of the registry, as defined in distribution-spec "Error Codes".

use http::StatusCode;

/// An error code from the specification or from docker's registry. The `ErrorResponse` of
/// `oci-spec` cannot hold docker's `TAG_INVALID` and `UNKNOWN`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum Code {
    /// The blob is unknown to this repository.
    BlobUnknown,
    /// The upload is not valid.
    BlobUploadInvalid,
    /// No such upload.
    BlobUploadUnknown,
    /// The digest is malformed or does not match.
    DigestInvalid,
    /// A manifest names a blob or manifest that this repository does not have.
    ManifestBlobUnknown,
    /// The manifest is not valid.
    ManifestInvalid,
    /// No such manifest.
    ManifestUnknown,
    /// The repository's name is not valid.
    NameInvalid,
    /// No such repository.
    NameUnknown,
    /// The tag is not valid.
    TagInvalid,
    /// A length or range is invalid.
    SizeInvalid,
    /// Credentials are needed.
    Unauthorized,
    /// The credentials do not allow this.
    Denied,
    /// The operation is not supported.
    Unsupported,
    /// A rate or concurrency limit was exceeded.
    #[serde(rename = "TOOMANYREQUESTS")]
    TooManyRequests,
    /// An internal server error.
    Unknown,
}

impl Code {
    fn status(self) -> StatusCode {
        match self {
            Self::BlobUnknown
            | Self::BlobUploadUnknown
            | Self::ManifestUnknown
            | Self::NameUnknown
            | Self::ManifestBlobUnknown => StatusCode::NOT_FOUND,
            Self::Unauthorized => StatusCode::UNAUTHORIZED,
            Self::Denied => StatusCode::FORBIDDEN,
            Self::Unsupported => StatusCode::METHOD_NOT_ALLOWED,
            Self::TooManyRequests => StatusCode::TOO_MANY_REQUESTS,
            Self::Unknown => StatusCode::INTERNAL_SERVER_ERROR,
            _ => StatusCode::BAD_REQUEST,
        }
    }
}

/// An error response.
#[derive(Debug)]
pub struct Refusal {
    pub code: Code,
    /// The HTTP status. Derived from `code` by default.
    pub status: StatusCode,
    /// A human-readable message.
    pub message: String,
    /// Extra response headers, such as `Range` or `WWW-Authenticate`.
    pub headers: Vec<(http::HeaderName, String)>,
    /// The underlying server error. It is logged but never sent to the client.
    pub cause: Option<String>,
    /// The request belongs to a push that has exceeded its quota and must be taken back.
    pub(crate) is_over_quota: bool,
}

/// Shows the message with its cause. The body of a response has only the message.
impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)?;
        self.cause.iter().try_for_each(|cause| write!(f, ": {cause}"))
    }
}

impl std::error::Error for Refusal {}

impl Refusal {
    /// Creates an error response with the default HTTP status for `code`.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { code, status: code.status(), message, headers: Vec::new(), cause: None, is_over_quota: false }
    }

    /// Replaces the status.
    #[must_use]
    pub fn status(mut self, status: StatusCode) -> Self {
        self.status = status;
        self
    }

    /// Adds a header.
    #[must_use]
    pub fn header(mut self, name: http::HeaderName, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }

    /// Returns the JSON response body.
    #[must_use]
    pub fn body(&self) -> Vec<u8> {
        let one = serde_json::json!({"code": self.code, "message": self.message, "detail": null});
        serde_json::json!({ "errors": [one] }).to_string().into_bytes()
    }
}

impl From<std::io::Error> for Refusal {
    fn from(error: std::io::Error) -> Self {
        // I/O errors may contain host paths, so send only the error kind to the client.
        if kernel::file::is_full(&error) {
            let refusal = Self::new(Code::Unknown, "the registry's disk is full");
            return Self { cause: Some(error.to_string()), ..refusal.status(StatusCode::INSUFFICIENT_STORAGE) };
        }
        let refusal = Self::new(Code::Unknown, format!("the registry failed: {}", error.kind()));
        Self { cause: Some(error.to_string()), ..refusal }
    }
}
