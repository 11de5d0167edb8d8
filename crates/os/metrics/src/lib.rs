//! Prometheus metrics, built on `prometheus-client`.
//!
//! Start with [`declare!`], which defines metrics that any thread can update. Each scrape builds a
//! [`MetricsTable`] from those metrics and from values read on demand, such as the database size.
//! This crate defines only the metrics of the [`process`], and does not know how any are served.

mod histogram;
pub mod process;
mod table;

pub use histogram::Histogram;
pub use prometheus_client::metrics::counter::Counter;
pub use prometheus_client::metrics::gauge::Gauge;
pub use table::{Labels, Metric, MetricSample, MetricsTable, Type};

/// Defines a struct of metrics, with a `Default` implementation and a `report` method that adds all
/// the metrics to a [`MetricsTable`].
///
/// Each metric needs a one-line doc comment, which becomes its help text. A histogram's arguments
/// are passed to [`Histogram::exponential`]. Fields under `others` must be reported by the caller.
#[macro_export]
macro_rules! declare {
    (
        $(#[$meta:meta])*
        $visibility:vis struct $struct:ident {
            $(#[doc = $help:literal] $field:ident: $type:ident $(($($argument:expr),*))? = $name:literal,)*
        }
        others {
            $($(#[$other_meta:meta])* $other_visibility:vis $other:ident: $other_type:ty,)*
        }
    ) => {
        $(#[$meta])*
        $visibility struct $struct {
            $(#[doc = $help] #[doc(alias = $name)] $visibility $field: $crate::$type,)*
            $($(#[$other_meta])* $other_visibility $other: $other_type,)*
        }

        impl Default for $struct {
            fn default() -> Self {
                Self {
                    $($field: $crate::declare!(@new $type $($($argument),*)?),)*
                    $($other: Default::default(),)*
                }
            }
        }

        impl $struct {
            /// Adds the current values of the declared metrics to `table`.
            $visibility fn report(&self, table: &mut $crate::MetricsTable) {
                $(table.metric($name, $help.trim_start(), &self.$field);)*
            }
        }
    };
    (@new $type:ident) => { <$crate::$type>::default() };
    (@new $type:ident $($argument:expr),+) => { $crate::$type::exponential($($argument),+) };
}
