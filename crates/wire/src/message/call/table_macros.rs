//! The macros that expand the table of requests in the parent module.
//!
//! For example, `Stop { service: ServiceName } => { response: Change, .. }` in the table of `Request` expands to:
//!
//! - the variant `Request::Stop { service }`;
//! - the *typed request* `struct Stop { pub service: ServiceName }`, with `impl From<Stop> for Request` and
//!   `impl Call for Stop { type Output = Change; }`;
//! - one match arm in each of `kind`, `permissions`, `effect` and `routing`.
//!
//! An entry has no fields, one `(payload: Type)`, or `{ named: Fields }`. The fragment
//! `$(($payload))? $({ $($field),* })?`, which recurs below, is the pattern or the constructor for any of the three.

/// Defines an enum with a variant for each entry, a typed request for each entry, and the methods that look up an
/// entry's properties. The attributes of an entry and of its fields apply only to the variant.
///
/// Each entry must have either `response` or `items`, which selects the trait that its typed request implements.
///
/// `nested` adds a variant that contains the enum of another invocation, as in `Request::Volume(VolumeRequest)`. The
/// methods delegate to that enum.
macro_rules! requests {
    (
        $(#[$enum_attribute:meta])*
        pub enum $enum_name:ident {$(
            $(#[$variant_attribute:meta])*
            $variant:ident
            $(($payload:ident: $payload_type:ty))?
            $({ $($(#[$field_attribute:meta])* $field:ident: $field_type:ty),* $(,)? })?
            $(as $alias:ident)? => {
                $(response: $output:ty,)?
                $(items: $item:ty,)?
                permissions: $permissions:expr,
                effect: $effect:expr,
                routing: $routing:expr,
            }
        )*}

        $(nested: $nested_variant:ident($nested_enum:ty),)?
    ) => {
        $(#[$enum_attribute])*
        pub enum $enum_name {
            $(
                $(#[$variant_attribute])*
                $variant $(($payload_type))? $({ $($(#[$field_attribute])* $field: $field_type),* })?,
            )*
            $($nested_variant($nested_enum),)?
        }

        $(
            impl From<$nested_enum> for $enum_name {
                fn from(request: $nested_enum) -> Self {
                    Self::$nested_variant(request)
                }
            }
        )?

        $(
            typed_request! {
                $enum_name::$variant $(as $alias)?,
                fields: [$(($payload: $payload_type))? $({ $($field: $field_type),* })?],
                $(impl Call { type Output = $output; })?
                $(impl StreamingCall { type Item = $item; })?
            }
        )*

        #[expect(unused_variables, reason = "each pattern binds all fields, because any property may use them")]
        impl $enum_name {
            /// The name of the typed request. It is safe to log, unlike the request's content.
            pub fn kind(&self) -> &'static str {
                match self {
                    $(Self::$variant $(($payload))? $({ $($field),* })? => request_kind!($variant $(as $alias)?),)*
                    $(Self::$nested_variant(request) => request.kind(),)?
                }
            }

            /// The permissions that the request needs regardless of the cluster's state.
            pub fn permissions(&self) -> Vec<Permission<'_>> {
                match self {
                    $(Self::$variant $(($payload))? $({ $($field),* })? => Vec::from_iter($permissions),)*
                    $(Self::$nested_variant(request) => request.permissions(),)?
                }
            }

            fn effect(&self) -> Effect {
                match self {
                    $(Self::$variant $(($payload))? $({ $($field),* })? => $effect,)*
                    $(Self::$nested_variant(request) => request.effect(),)?
                }
            }

            fn routing(&self) -> Routing {
                match self {
                    $(Self::$variant $(($payload))? $({ $($field),* })? => $routing,)*
                    $(Self::$nested_variant(request) => request.routing(),)?
                }
            }
        }
    };
}

/// Defines the typed request of one entry, its conversion to `Request`, and the type of its response.
macro_rules! typed_request {
    // Without an alias, the struct has the name of the variant.
    ($enum_name:ident::$variant:ident, $($rest:tt)*) => {
        typed_request! { $enum_name::$variant as $variant, $($rest)* }
    };
    (
        $enum_name:ident::$variant:ident as $name:ident,
        fields: [$(($payload:ident: $payload_type:ty))? $({ $($field:ident: $field_type:ty),* })?],
        impl $call_trait:ident { $response_type:item }
    ) => {
        request_struct!($name $(($payload_type))? $({ $($field: $field_type),* })?);

        impl From<$name> for Request {
            // The parameter is a pattern that moves the fields out of the struct. `Request::from` wraps the variant of
            // a nested enum, and leaves a variant of `Request` unchanged.
            fn from($name $(($payload))? $({ $($field),* })?: $name) -> Request {
                Request::from($enum_name::$variant $(($payload))? $({ $($field),* })?)
            }
        }

        impl $call_trait for $name { $response_type }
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

/// The name of an entry's typed request, as a string.
macro_rules! request_kind {
    ($variant:ident) => {
        stringify!($variant)
    };
    ($variant:ident as $alias:ident) => {
        stringify!($alias)
    };
}

pub(super) use {request_kind, request_struct, requests, typed_request};
