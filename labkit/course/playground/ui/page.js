// The playground as a page of its own: frames come as server-sent events, and a click is a POST.
const GIVE_UP_MS = 15000;
const withToken = (path) => path + location.search;

async function act(verb, argument) {
  const asked = { method: "POST", body: JSON.stringify({ verb, argument }) };
  const answer = await fetch(withToken("/act"), asked).catch(() => null);
  return answer ? answer.text() : "The playground does not answer.";
}

const picture = labkitPicture.mount(document.querySelector("main"), {
  act,
  fill: true,
  lessonHref: (lesson) => withToken(`/lessons/${encodeURIComponent(lesson)}`),
});

// The browser connects again by itself, and says which frame it had last.
const events = new EventSource(withToken("/events"));
let givingUp = null;

function end(words) {
  clearTimeout(givingUp);
  events.close();
  picture.status("ended", words);
}

events.onmessage = (event) => picture.add(event.data);
events.addEventListener("ended", (event) => end(JSON.parse(event.data)));
events.onopen = () => {
  clearTimeout(givingUp);
  givingUp = null;
  picture.status("live");
};
events.onerror = () => {
  const gone = "This playground has ended. The command labkit playground starts a new one.";
  if (events.readyState === EventSource.CLOSED) return end(gone); // another program has the port now
  picture.status("lost");
  givingUp ??= setTimeout(() => picture.status("ended", gone), GIVE_UP_MS);
};
