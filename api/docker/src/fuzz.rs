//! Translates request bodies without a server, for the fuzz targets.

use crate::containers::create::body::Wanted;
use crate::document::catalog::Catalog;
use crate::swarm::spec::Translator;
use serde_json::Value;
use std::error::Error;

/// Translates the body of `POST /containers/create`.
pub fn container(body: Value) -> Result<container::ContainerConfig, Box<dyn Error>> {
    Ok(Wanted::parse(body, None, None).map_err(|error| error.message)?.config)
}

/// Translates the body of `POST /services/create`.
pub fn service(body: Value) -> Result<service::ServiceSpec, Box<dyn Error>> {
    let spec = crate::json::decode(body).and_then(|spec| Translator::new(&Catalog::default()).service(spec));
    Ok(spec.map_err(|error| error.message)?)
}
