//! Sorts the errors of the node's parts into the kinds of [`Problem`].
