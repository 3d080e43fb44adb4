//! The names of the functions.

use crate::error::Error;
use crate::math::{date_field, year};
use crate::tree::Window;
use std::f64::consts::PI;

/// Refuses a function or an aggregation that `promql-parser` knows and shoal does not evaluate.
pub(super) fn unsupported(name: &str) -> Error {
    let is_native = matches!(name.strip_prefix("histogram_"), Some("avg" | "count" | "sum" | "stddev" | "stdvar"));
    let reason = if is_native { "needs native histograms" } else { "is experimental or absent in Prometheus 3.5" };
    Error::Unsupported { name: name.to_owned(), reason }
}

/// Returns the function `name` of a single value.
pub(super) fn plain(name: &str) -> Option<fn(f64) -> f64> {
    Some(match name {
        "abs" => f64::abs,
        "ceil" => f64::ceil,
        "floor" => f64::floor,
        "exp" => f64::exp,
        "sqrt" => f64::sqrt,
        "ln" => f64::ln,
        "log2" => f64::log2,
        "log10" => f64::log10,
        "sin" => f64::sin,
        "cos" => f64::cos,
        "tan" => f64::tan,
        "asin" => f64::asin,
        "acos" => f64::acos,
        "atan" => f64::atan,
        "sinh" => f64::sinh,
        "cosh" => f64::cosh,
        "tanh" => f64::tanh,
        "asinh" => f64::asinh,
        "acosh" => f64::acosh,
        "atanh" => f64::atanh,
        "rad" => |degrees| degrees * PI / 180.0,
        "deg" => |radians| radians * 180.0 / PI,
        "sgn" => |value| if value == 0.0 { value } else { value.signum() },
        "year" => year,
        "month" => |time| date_field(time, |date| date.month().into()),
        "day_of_month" => |time| date_field(time, |date| date.day().into()),
        "day_of_week" => |time| date_field(time, |date| date.weekday().to_sunday_zero_offset().into()),
        "day_of_year" => |time| date_field(time, |date| date.day_of_year()),
        "days_in_month" => |time| date_field(time, |date| date.days_in_month().into()),
        "hour" => |time| date_field(time, |date| date.hour().into()),
        "minute" => |time| date_field(time, |date| date.minute().into()),
        _ => return None,
    })
}

/// Returns the function `name` of a range vector.
pub(super) fn window(name: &str) -> Option<Window> {
    Some(match name {
        "rate" => Window::Rate,
        "increase" => Window::Increase,
        "delta" => Window::Delta,
        "irate" => Window::InstantRate,
        "idelta" => Window::InstantDelta,
        "deriv" => Window::Derivative,
        "predict_linear" => Window::Predict,
        "changes" => Window::Changes,
        "resets" => Window::Resets,
        "avg_over_time" => Window::Average,
        "sum_over_time" => Window::Sum,
        "min_over_time" => Window::Min,
        "max_over_time" => Window::Max,
        "count_over_time" => Window::Count,
        "last_over_time" => Window::Last,
        "present_over_time" => Window::Present,
        "quantile_over_time" => Window::Quantile,
        "stddev_over_time" => Window::Deviation,
        "stdvar_over_time" => Window::Variance,
        _ => return None,
    })
}
