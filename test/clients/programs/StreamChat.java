// Streams a chat with the JDK's HTTP client in its default settings, and prints each event's data.
// Usage: java StreamChat.java URL BODY

import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;

public class StreamChat {
    public static void main(String[] arguments) throws Exception {
        var request = HttpRequest.newBuilder(URI.create(arguments[0]))
                .header("Content-Type", "application/json")
                .POST(HttpRequest.BodyPublishers.ofString(arguments[1]))
                .build();
        var response = HttpClient.newHttpClient().send(request, HttpResponse.BodyHandlers.ofLines());
        response.body().filter(line -> line.startsWith("data: ")).forEach(line -> System.out.println(line.substring(6)));
        System.exit(response.statusCode() == 200 ? 0 : 1);
    }
}
