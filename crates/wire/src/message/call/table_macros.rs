//! The macros that expand the table of requests in the parent module.

/// Defines a struct for each entry, and the methods of `Request` that look up the entry's properties. The expressions
/// of an entry can use the request's fields by reference.
macro_rules! requests {
    ($(
        $name:ident $(($payload:ident: $payload_type:ty))? $({ $($field:ident: $field_type:ty),* })?
        $(as VolumeRequest::$volume_variant:ident)? => {
            $(response: $output:ty,)?
            $(items: $item:ty,)?
            permissions: $permissions:expr,
            effect: $effect:expr,
            routing: $routing:expr,
            version: $version:expr,
        }
    )*) => {
        $(
            request_struct!($name $(($payload_type))? $({ $($field: $field_type),* })?);

            impl From<$name> for Request {
                fn from($name $(($payload))? $({ $($field),* })?: $name) -> Request {
                    request_variant!($name $($volume_variant)?; $(($payload))? $({ $($field),* })?)
                }
            }

            $(impl Call for $name { type Output = $output; })?
            $(impl StreamingCall for $name { type Item = $item; })?
        )*

        #[expect(unused_variables, reason = "each pattern binds all fields, so that a new field does not compile")]
        impl Request {
            /// The name of the request's entry in the table. It is safe to log, unlike the request's content.
            pub fn kind(&self) -> &'static str {
                match self {$(
                    request_variant!($name $($volume_variant)?; $(($payload))? $({ $($field),* })?) => stringify!($name),
                )*}
            }

            /// The permissions that the request needs regardless of the cluster's state.
            pub fn permissions(&self) -> Vec<Permission<'_>> {
                match self {$(
                    request_variant!($name $($volume_variant)?; $(($payload))? $({ $($field),* })?) => {
                        Vec::from_iter($permissions)
                    }
                )*}
            }

            /// The cluster version that a server must support to understand this request.
            pub fn requirement(&self) -> Requirement {
                match self {$(
                    request_variant!($name $($volume_variant)?; $(($payload))? $({ $($field),* })?) => $version,
                )*}
            }

            fn effect(&self) -> Effect {
                match self {$(
                    request_variant!($name $($volume_variant)?; $(($payload))? $({ $($field),* })?) => $effect,
                )*}
            }

            fn routing(&self) -> Routing {
                match self {$(
                    request_variant!($name $($volume_variant)?; $(($payload))? $({ $($field),* })?) => $routing,
                )*}
            }
        }
    };
}

/// Defines a unit struct, a newtype or a struct with named fields.
macro_rules! request_struct {
    ($name:ident) => {
        #[derive(Debug, Clone)]
        pub struct $name;
    };
    ($name:ident($payload_type:ty)) => {
        #[derive(Debug, Clone)]
        pub struct $name(pub $payload_type);
    };
    ($name:ident { $($field:ident: $field_type:ty),* }) => {
        #[derive(Debug, Clone)]
        pub struct $name { $(pub $field: $field_type),* }
    };
}

/// The variant of `Request` for an entry, as an expression or as a pattern.
macro_rules! request_variant {
    ($name:ident; $($fields:tt)?) => { Request::$name $($fields)? };
    ($name:ident $volume_variant:ident; $($fields:tt)?) => { Request::Volume(VolumeRequest::$volume_variant $($fields)?) };
}

pub(super) use {request_struct, request_variant, requests};
