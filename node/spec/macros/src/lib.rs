//! `#[derive(Table)]`, which turns the declaration of a spec's table into code. `table.rs` of `flotilla-spec` describes
//! the options.

mod declaration;

use declaration::{Setting, Table};
use proc_macro2::TokenStream;
use quote::{ToTokens as _, format_ident, quote};

#[proc_macro_derive(Table, attributes(table, setting))]
pub fn derive_table(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    syn::parse(input).and_then(Table::parse).map_or_else(syn::Error::into_compile_error, expand).into()
}

fn expand(table: Table) -> TokenStream {
    let parts = [defaults, deserialize, serialize, fields].map(|part| part(&table));
    let overrides = table.overrides.iter().map(|(level, name)| override_table(&table, level, name));
    quote! {
        const _: () = {
            #[allow(unused_imports)]
            use crate::table::{Field, Inheritance::*, Protocols::*};
            #(#parts)*
        };
        #(#overrides)*
    }
}

/// `Default`, or `with_defaults` if some fields have none.
fn defaults(Table { name, settings, .. }: &Table) -> TokenStream {
    let values = settings.iter().map(|Setting { name, default, .. }| {
        let value = default.iter();
        quote!(#name #(: #value)*,)
    });
    let value = quote!(Self { #(#values)* });
    let needed = settings.iter().filter(|setting| setting.default.is_none());
    let parameters = Vec::from_iter(needed.map(|Setting { name, ty, .. }| quote!(#name: #ty)));
    match parameters.is_empty() {
        true => quote!(impl Default for #name { fn default() -> Self { #value } }),
        false => quote! {
            impl #name {
                /// Returns the table with these fields, and the defaults of all others.
                pub fn with_defaults(#(#parameters),*) -> Self { #value }
            }
        },
    }
}

/// Lets serde read a struct that has one field for each key, and moves the values over.
fn deserialize(Table { name, settings, has_short_form, .. }: &Table) -> TokenStream {
    let (mut defaults, mut fields) = (Vec::new(), Vec::new());
    for setting @ Setting { name, ty, key, alias, .. } in settings {
        let function = format_ident!("default_{name}");
        defaults.extend(setting.default.as_ref().map(|value| quote!(fn #function() -> #ty { #value })));
        let default = setting.default.iter().map(|_| function.to_string());
        let (alias, read) = (alias.iter(), setting.read.iter().map(ToString::to_string));
        fields.push(quote! {
            #[serde(rename = #key #(, alias = #alias)* #(, default = #default)* #(, deserialize_with = #read)*)]
            #name: #ty
        });
    }
    let keys = settings.iter().map(|one| &one.name);
    let function = quote! {
        fn deserialize<__D: serde::Deserializer<'de>>(deserializer: __D) -> Result<Self, __D::Error> {
            let written: Written = serde::Deserialize::deserialize(deserializer)?;
            Ok(Self { #(#keys: written.#keys),* })
        }
    };
    let implementation = match has_short_form {
        false => quote!(impl<'de> serde::Deserialize<'de> for #name { #function }),
        true => quote!(impl<'de> #name { #[doc = "Reads the table, but not the short form."] pub #function }),
    };
    quote! {
        #(#defaults)*
        #[derive(serde::Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Written { #(#fields),* }
        #implementation
    }
}

/// Writes the canonical form: the keys in their order, without those that have their default.
fn serialize(Table { name, settings, has_short_form, .. }: &Table) -> TokenStream {
    let entries = settings.iter().map(|setting @ Setting { name, key, write, .. }| {
        let entry = quote!(map.serialize_entry(#key, &#write(&self.#name))?;);
        if setting.is_always_written {
            return entry;
        }
        let default = format_ident!("default_{name}");
        quote!(if self.#name != #default() { #entry })
    });
    let signature = quote!(<__S: serde::Serializer>(&self, serializer: __S) -> Result<__S::Ok, __S::Error>);
    let body = quote!({
        use serde::ser::SerializeMap as _;
        let mut map = serializer.serialize_map(None)?;
        #(#entries)*
        map.end()
    });
    match has_short_form {
        false => quote!(impl serde::Serialize for #name { fn serialize #signature #body }),
        true => quote!(impl #name { pub(crate) fn serialize_table #signature #body }),
    }
}

/// Describes each key as data. An option that this crate does not know is a method of `Field`.
fn fields(Table { name, settings, .. }: &Table) -> TokenStream {
    let fields = settings.iter().map(|setting @ Setting { key, doc, write, options, .. }| {
        let ty = setting.ty.to_token_stream().to_string().replace(' ', "");
        let function = format_ident!("default_{}", setting.name);
        let default =
            setting.default.as_ref().map(|_| quote!(.default(|| serde_json::json!(#write(&#function())))));
        let (table, alias) = (setting.table.iter(), setting.alias.iter());
        let calls = options.iter().map(|(option, value)| quote!(.#option(#value)));
        quote! {
            Field::new(#key, #ty, #doc) #default #(.table(<#table as crate::table::Table>::FIELDS))*
                #(.alias(#alias))* #(#calls)*
        }
    });
    let ranges = settings.iter().filter_map(|Setting { name, key, range, .. }| {
        let range = range.as_ref()?;
        Some(quote!(crate::validate::Bounded::check(self.#name, #range, &format!("{path}.{}", #key), findings);))
    });
    quote! {
        impl crate::table::Table for #name {
            const FIELDS: &[Field] = &[#(#fields),*];

            #[allow(unused_variables)]
            fn check_ranges(&self, path: &str, findings: &mut crate::validate::Findings) { #(#ranges)* }
        }
    }
}

/// Declares the table with which a route or a pool overrides single keys, and how it is merged into the app's.
fn override_table(table: &Table, level: &syn::Ident, name: &syn::Ident) -> TokenStream {
    let settings = Vec::from_iter(table.settings.iter().filter(|setting| setting.levels.contains(level)));
    let fields = settings.iter().map(|setting @ Setting { name, ty, .. }| {
        let (ty, doc, merge) = match setting.is_one_or_more() {
            true => {
                let doc = "One table or a list; all apply in addition to the app's.";
                (quote!(#ty), doc, quote!(inherit = Adds, one_or_more))
            }
            false => {
                let ty = if setting.is_optional() { quote!(#ty) } else { quote!(Option<#ty>) };
                match setting.table {
                    Some(_) => (ty, "Merges with the app's table.", quote!(inherit = Merges)),
                    None => (ty, "Replaces the app's setting.", quote!(inherit = Replaces)),
                }
            }
        };
        let kept =
            setting.options.iter().filter(|(option, _)| ["on", "instead"].iter().any(|kept| option == kept));
        let kept = kept.map(|(option, value)| quote!(#option = #value));
        let table = setting.table.iter().map(|_| quote!(table));
        quote! {
            #[doc = #doc]
            #[setting(overrides, #merge #(, #table)* #(, #kept)*)]
            pub #name: #ty
        }
    });
    let (app, keys) = (&table.name, settings.iter().map(|setting| &setting.name));
    // A list adds to the app's, and each is enforced on its own, so a table that has one is never merged.
    let resolve = table.settings.iter().all(|setting| !setting.is_one_or_more()).then(|| {
        quote!(impl #name {
            /// Returns the settings in effect, given those of the app.
            pub fn resolve(&self, app: &#app) -> #app {
                let mut merged = app.clone();
                #(merged.#keys = self.#keys.clone().map_or(merged.#keys, Into::into);)*
                merged
            }
        })
    });
    let doc = format!("The settings of [`{app}`] that a {level} can override.");
    quote! {
        #[doc = #doc]
        #[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
        pub struct #name { #(#fields),* }
        #resolve
    }
}
