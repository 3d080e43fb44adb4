//! The helpers that several route commands share.

use crate::error::Error;
use client::view::RouteDetails;
use client::{Client, request};
use text::words::printable;

/// Prints values beside their heading, one on each line. Prints nothing without values.
pub(super) fn section(heading: &str, values: impl IntoIterator<Item = String>) {
    for (number, value) in values.into_iter().enumerate() {
        let heading = if number == 0 { format!("{heading}:") } else { String::new() };
        println!("{heading:14}{}", printable(&value));
    }
}

/// Returns the names of routes that are given by name or address. Fails if one does not exist.
pub(super) fn existing(client: &Client, routes: &[String]) -> Result<Vec<String>, Error> {
    routes.iter().map(|route| find(client, route).map(|details| details.route.name)).collect()
}

/// Returns the name of a route, which the user may also give as its address.
pub(super) fn route_name(name: &str) -> String {
    let of_address = routes::Route::from_address(name).ok().filter(|_| name.contains(['/', '*']));
    of_address.map_or_else(|| name.to_owned(), |route| route.name)
}

/// Fetches a route by its name or address.
pub(super) fn find(client: &Client, name: &str) -> Result<RouteDetails, Error> {
    Ok(client.call(&request::HttpRouteGet { name: route_name(name) })?)
}
