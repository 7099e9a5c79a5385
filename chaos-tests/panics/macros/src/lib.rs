//! Provides the `#[test]` attribute macro of the `flotilla-panics` crate, which also fails a test on panics in
//! background tasks and threads.

use proc_macro::{Delimiter, Group, TokenStream, TokenTree};

/// Works like `#[test]`, or like `#[tokio::test]` on an async function, but also fails the test on unexpected panics in
/// its background tasks and threads.
#[proc_macro_attribute]
pub fn test(arguments: TokenStream, function: TokenStream) -> TokenStream {
    let mut signature: Vec<TokenTree> = function.into_iter().collect();
    let Some(TokenTree::Group(body)) = signature.pop() else {
        return code(r#"compile_error!("expected a function");"#);
    };
    let is_async =
        signature.iter().any(|token| matches!(token, TokenTree::Ident(word) if word.to_string() == "async"));
    let mut attribute =
        code(if is_async { "::flotilla_panics::tokio_test" } else { "::core::prelude::v1::test" });
    if !arguments.is_empty() {
        attribute.extend([TokenTree::from(Group::new(Delimiter::Parenthesis, arguments))]);
    }
    // The guard is the first local variable, so it also sees panics while the others are dropped.
    let mut statements = code("let _panic_guard = ::flotilla_panics::Guard::start();");
    statements.extend(body.stream());
    let mut guarded = Group::new(Delimiter::Brace, statements);
    guarded.set_span(body.span());

    let mut output = code("#");
    output.extend([TokenTree::from(Group::new(Delimiter::Bracket, attribute))]);
    output.extend(signature.into_iter().chain([guarded.into()]));
    output
}

fn code(text: &str) -> TokenStream {
    text.parse().expect("valid tokens")
}
