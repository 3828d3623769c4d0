//! Creates, starts, stops and removes the container of a replica. These operations combine the [Docker
//! client](crate::docker) with the features: they mount [volumes](crate::volume), read [images](crate::image), and
//! configure [PostgreSQL](crate::postgres). They are methods of [`Containers`](crate::docker::Containers).

mod create;
mod lifecycle;
