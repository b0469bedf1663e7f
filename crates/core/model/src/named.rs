//! A macro that defines an enum with a string name for each variant.

/// Defines an enum with a list of its variants and a name for each, for display and command-line
/// parsing.
#[macro_export]
macro_rules! named {
    ($(#[$attribute:meta])* $type:ident { $($(#[doc = $doc:literal])+ $variant:ident = $name:literal,)+ }) => {
        $(#[$attribute])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $type {
            $($(#[doc = $doc])+ $variant,)+
        }

        impl $type {
            /// All variants, in the order of declaration.
            pub const ALL: &[$type] = &[$($type::$variant),+];

            /// The variant's name.
            pub const fn name(self) -> &'static str {
                match self {
                    $($type::$variant => $name,)+
                }
            }

            /// The variant with this name.
            pub fn by_name(name: &str) -> Option<$type> {
                $type::ALL.iter().copied().find(|it| it.name() == name)
            }
        }
    };
}
