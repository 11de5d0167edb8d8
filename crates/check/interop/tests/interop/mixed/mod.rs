//! Mixed clusters of Mainstay and the real etcd.

mod auth;
mod control;
mod hostile;
mod joining;
mod leases;
mod removal;
mod rolling;
mod rounds;
mod script;
