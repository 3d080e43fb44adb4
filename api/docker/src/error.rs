//! Errors with docker's status codes and texts.

use engine::filter::FilterError;
use engine::host::images::ImageError;
use engine::{EngineError, volume};
use hyper::StatusCode;
use image::StoreError;
use oci::Reference;
use oci::reference::ReferenceError;
use text::error::chain;

/// A failed request. The client receives `{"message": ...}` with the status code.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ApiError {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
}

impl ApiError {
    pub(crate) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into() }
    }

    pub(crate) fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    pub(crate) fn forbidden(message: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, message)
    }

    pub(crate) fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    pub(crate) fn conflict(message: impl Into<String>) -> Self {
        Self::new(StatusCode::CONFLICT, message)
    }

    pub(crate) fn not_implemented(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_IMPLEMENTED, message)
    }

    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    /// Builds a 500 error from `error` and its causes.
    pub(crate) fn internal(error: &dyn std::error::Error) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, chain(error))
    }

    /// Returns the body of the response.
    pub(crate) fn body(&self) -> String {
        format!("{}\n", serde_json::json!({"message": self.message}))
    }

    fn port_failure(cause: std::fmt::Arguments<'_>) -> Self {
        Self::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("driver failed programming external connectivity: {cause}"),
        )
    }
}

impl From<std::io::Error> for ApiError {
    fn from(error: std::io::Error) -> Self {
        Self::internal(&error)
    }
}

impl From<EngineError> for ApiError {
    fn from(error: EngineError) -> Self {
        match error {
            EngineError::NoSuchContainer { name, .. } => Self::not_found(format!("No such container: {name}")),
            // docker writes only this state in lower case.
            EngineError::State { name, reason } if reason.starts_with("is not running") => {
                Self::conflict(format!("container {name} {reason}"))
            }
            EngineError::State { name, reason } => Self::conflict(format!("Container {name} {reason}")),
            EngineError::NameTaken { name, holder } => Self::conflict(format!(
                "Conflict. The container name \"/{name}\" is already in use by container \"{holder}\". You have to \
                 remove (or rename) that container to be able to reuse that name."
            )),
            // The container's command is missing or not executable.
            EngineError::Start { code: 126 | 127, message } => Self::bad_request(message),
            // Test libraries look for these two texts to retry with another port.
            EngineError::Network(network::Error::PortTaken { port, holder }) => {
                Self::port_failure(format_args!("Bind for {port} failed: port is already allocated by {holder}"))
            }
            EngineError::Network(network::Error::PortBusy { port }) => {
                Self::port_failure(format_args!("failed to bind host port {port}: address already in use"))
            }
            EngineError::Image { missing: true, .. } => Self::not_found(chain(&error)),
            EngineError::Ambiguous { .. }
            | EngineError::Invalid(_)
            | EngineError::NoSource { .. }
            | EngineError::Parse(_)
            | EngineError::Conversion(_)
            | EngineError::Account(_)
            | EngineError::Cdi(_)
            | EngineError::Log(_) => Self::bad_request(chain(&error)),
            EngineError::Network(error) => error.into(),
            EngineError::Volume(error) => error.into(),
            _ => Self::internal(&error),
        }
    }
}

impl From<FilterError> for ApiError {
    fn from(error: FilterError) -> Self {
        Self::bad_request(chain(&error))
    }
}

impl From<ReferenceError> for ApiError {
    fn from(error: ReferenceError) -> Self {
        let reason = match error {
            ReferenceError::UpperCase { ref repository, .. } => {
                format!("repository name ({repository}) must be lowercase")
            }
            _ => chain(&error),
        };
        Self::bad_request(format!("invalid reference format: {reason}"))
    }
}

impl From<StoreError> for ApiError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::NoSuchImage { name } => {
                // docker adds the default tag to a name, but not to a part of an id.
                let reference = name.parse::<Reference>().ok().filter(|_| !name.starts_with("sha256:"));
                Self::not_found(format!("No such image: {}", reference.map_or(name, |name| name.familiar())))
            }
            StoreError::Reference(error) => error.into(),
            StoreError::NoPlatform { .. } => Self::not_found(chain(&error)),
            StoreError::Ambiguous { .. } | StoreError::Archive { .. } => Self::bad_request(chain(&error)),
            _ => Self::internal(&error),
        }
    }
}

impl From<ImageError> for ApiError {
    fn from(error: ImageError) -> Self {
        match error {
            ImageError::Store(error) => error.into(),
            ImageError::Filter(error) => error.into(),
            ImageError::SeveralNames { .. } | ImageError::InUse { .. } => Self::conflict(chain(&error)),
        }
    }
}

impl From<network::Error> for ApiError {
    fn from(error: network::Error) -> Self {
        use network::Error;
        match error {
            Error::NotFound { .. } => Self::not_found(chain(&error)),
            Error::Exists { .. } => Self::conflict(chain(&error)),
            Error::InUse { .. } | Error::Predefined { .. } => Self::forbidden(chain(&error)),
            Error::Ambiguous { .. } | Error::Invalid { .. } => Self::bad_request(chain(&error)),
            _ => Self::internal(&error),
        }
    }
}

impl From<volume::Error> for ApiError {
    fn from(error: volume::Error) -> Self {
        use volume::Error;
        match error {
            Error::NotFound { name } => Self::not_found(format!("get {name}: no such volume")),
            Error::InUse { .. } | Error::StandIn { .. } | Error::Differs { .. } => Self::conflict(chain(&error)),
            Error::Invalid { .. } => Self::bad_request(chain(&error)),
            _ => Self::internal(&error),
        }
    }
}
