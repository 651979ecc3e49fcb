// A sign-in link has its token in the fragment, which the browser sends to no server and no proxy.
function signInFromLink() {
  const token = new URLSearchParams(location.hash.slice(1)).get("token");
  if (!token) return;
  history.replaceState(null, "", location.pathname);
  const field = document.getElementById("token");
  field.value = token;
  field.form.submit();
}

addEventListener("hashchange", signInFromLink);
signInFromLink();
