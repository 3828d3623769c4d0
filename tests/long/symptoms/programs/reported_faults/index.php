<?php
// The PHP application of this set. The requested paths select the behaviour of a scenario.
switch ($_SERVER['REQUEST_URI']) {
    case '/login':
        foreach (['session', 'identity', 'refresh'] as $name) {
            setcookie($name, bin2hex(random_bytes(900)));
        }
        break;
    case '/widget':
        usleep(1500000);
        break;
    case '/tasks':
        $rows = [];
        for ($row = 0; $row < 40; $row++) {
            $rows[] = str_repeat('x', 1 << 20);
        }
        break;
}
echo "ok\n";
