<?php
if ($_SERVER['REQUEST_METHOD'] === 'POST') {
    foreach (['session', 'remember', 'profile'] as $name) {
        setcookie($name, bin2hex(random_bytes(900)));
    }
}
echo 'Devices';
