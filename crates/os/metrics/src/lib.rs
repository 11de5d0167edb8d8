//! Metrics for Prometheus, on `prometheus-client`.
//!
//! [`declare!`] defines metrics that threads record. A scrape makes a [`Table`], which takes those
//! and the values that it reads from elsewhere, such as the size of the db.

mod histogram;
mod table;

pub use histogram::Histogram;
pub use prometheus_client::metrics::counter::Counter;
pub use prometheus_client::metrics::gauge::Gauge;
pub use table::{Labels, Metric, Sample, Table, Type};

/// Defines a struct of metrics, its `Default`, and `report`, which adds all of them to a [`Table`].
///
/// Each metric has one line of comment, which is also its help text. The arguments of a histogram
/// are those of [`Histogram::exponential`]. The caller reports the fields under `others`.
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
            /// Adds the metrics to the table of a scrape.
            $visibility fn report(&self, table: &mut $crate::Table) {
                $(table.metric($name, $help.trim_start(), &self.$field);)*
            }
        }
    };
    (@new $type:ident) => { <$crate::$type>::default() };
    (@new $type:ident $($argument:expr),+) => { $crate::$type::exponential($($argument),+) };
}
